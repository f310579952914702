"""Loads a sample of the saved states again, to warn of those that would not come back as they went in.

Only simulations and ``swimring dev`` have a `RoundTrips`. It changes no state, and refuses none.

Invariant: a comparison changes nothing in a simulation. A load may run constructors, and these may draw random numbers,
or ids from a counter. So a simulation postpones the load of a type with code of the program until its end.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from typing import Final

from swimring.codec import runs_program_code
from swimring.codec.classes.field_warnings import warn_of_changed
from swimring.codec.strict_comparison import Part, StrictComparison, take_apart
from swimring.errors import LocalProtocolError
from swimring.state import MAX_STATE_BYTES

# Comparisons are paid for in bytes of state, from a token bucket for each type.
_FIRST_CREDIT: Final = 4096
"""It covers all saves of a short test with small states."""
_BASE_COST: Final = 64
_CREDIT_OF_A_SAVE: Final = 4
_SHARE_OF_BYTES: Final = 1 / 256


class SavedType:
    """The annotation of a state, with its name in warnings."""

    def __init__(self, kind: object, setting: str) -> None:
        self.kind: Final = kind
        self.setting: Final = setting
        self.credit = 0.0
        """The bytes of its token bucket."""
        self.credit_of: object = None
        """The mark of the `RoundTrips` that has filled the bucket. Each begins with a full one."""

    @cached_property
    def runs_program_code(self) -> bool:
        """Whether writing or reading a state may call code of the program."""
        return runs_program_code(self.kind)


class RoundTrips:
    """The samples of one simulation or process."""

    def __init__(self, postpone: Callable[[object, Callable[[], None]], None] | None = None) -> None:
        """``postpone`` gets each comparison that runs code of the program, with the annotation of its state."""
        self._postpone = postpone
        self.is_simulated: Final = postpone is not None
        self._mark = object()  # not ``self``, or a type would keep its last simulation in memory

    def sample(self, saved: SavedType, state: object, raw: bytes, load: Callable[[bytes], object]) -> None:
        """Count that ``state`` was written as ``raw``. If its type has credit, compare it with its ``load``."""
        if len(raw) > MAX_STATE_BYTES:  # it is about to be refused
            return
        if saved.credit_of is not self._mark:
            saved.credit_of = self._mark
            saved.credit = _FIRST_CREDIT
        saved.credit += _CREDIT_OF_A_SAVE + len(raw) * _SHARE_OF_BYTES
        if saved.credit <= 0:
            return
        saved.credit -= _BASE_COST + len(raw)
        known: dict[int, tuple[object, Part]] = {}
        with suppress(Exception):  # hashes are code of the program, and a warning must fail no write
            written = take_apart(state, known)
            compare = partial(_compare, saved, written, partial(load, raw))
            # An attribute that is not stored may lead to a large table of the program.
            saved.credit -= sum(len(part.items) for _value, part in known.values())
            if self._postpone is not None and saved.runs_program_code:
                self._postpone(saved.kind, compare)
            else:
                compare()


active: Final[list[RoundTrips]] = []
"""The last one gets the saves. In production there is none."""


def compare_saved_states() -> None:
    """Compare a sample of the saves from now on, unless a simulation does that."""
    if not active:
        active.append(RoundTrips())


def _compare(saved: SavedType, written: Part, load: Callable[[], object]) -> None:
    with suppress(Exception):  # a constructor may need the event loop, which has ended
        try:
            loaded = load()
        except LocalProtocolError as error:
            text = f"cannot be loaded again. Change its annotation, or convert the value first: {error}"
            warn_of_changed(written.kind, f"the state in {saved.setting}", text)
        else:
            StrictComparison(saved.kind, saved.setting).warn(written, take_apart(loaded, {}))
