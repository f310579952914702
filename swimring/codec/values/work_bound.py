"""A bound on the work for one value, against unions without tags that contain themselves.

A *tag* is a field with a `Literal` that says which member of a union a value is. Without one, a reader tries the
members in turn, and each attempt reads all that is nested below. So each level doubles the work (*exponential
backtracking*), and 200 bytes can stall a node:

    class Sum(BaseModel):        {"of": {"of": {"of": "wrong"}}} is read as Sum(Sum(Sum)), Sum(Sum(Product)),
        of: Sum | Product | int      Sum(Product(Sum)) and so on

Unions `spend` *steps* of about two microseconds each. A conversion that is `bounded` has `STEPS` of them, and
`STEPS_PER_PART` more for each part of its value. So a value whose work grows only with its size is never refused.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextvars import ContextVar
from enum import Enum
from typing import Final

from .validator import Convert, ShapeError

STEPS: Final = 250_000
STEPS_PER_PART: Final = 40
OWN_VALUES_TIMES: Final = 8
"""How many times `STEPS` a state or a result gets, which the program has made itself: see `StoredDepth`."""
_LEVELS_AROUND_A_STATE: Final = 4
"""The lists and objects in which a result may wrap a stored value."""
_NO_BOUND: Final = 2**62
TAG: Final = 'a field with a Literal tag, such as `kind: Literal["cat"]`'
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_END: Final = sentinel("_END")


class TooMuchWork(Exception):
    """Ends a conversion. It is no `ShapeError` and no `ValueError`, after which a union would try its next member."""


class _Budget:
    """The steps that are left for one value. Its parts are counted only when they are needed."""

    def __init__(self, value: object, steps: int) -> None:
        self._left = steps
        self._uncounted = parts_in(value)
        self.is_used = False

    @property
    def is_overdrawn(self) -> bool:
        return self._left < 0

    def spend(self, steps: int) -> None:
        self.is_used = True
        self._left -= steps
        while self._left < 0:
            if next(self._uncounted, _END) is _END:
                raise TooMuchWork
            self._left += STEPS_PER_PART


_budget: Final[ContextVar[_Budget | None]] = ContextVar("swimring_steps", default=None)


def spend(steps: int) -> None:
    """Count work of a union that tries several members for one value.

    Raises:
        TooMuchWork: the `bounded` conversion around it has used up its steps.
    """
    if (budget := _budget.get()) is not None:
        budget.spend(steps)


def is_counting() -> bool:
    """Return whether the current conversion has a bound."""
    return _budget.get() is not None


def bounded(convert: Convert) -> Convert:
    """Return ``convert``, which raises a `ShapeError` after too many steps. Inside another such, it shares those."""

    def check(value: object) -> object:
        if _budget.get() is not None:
            return convert(value)
        try:
            return _convert_with(_Budget(value, STEPS), convert, value)
        except TooMuchWork:
            raise _refusal(STEPS) from None

    return check


class StoredDepth:
    """The bound on writing states and results. Invariant: a value that was loaded can be written again, and returned.

    A stored value is loaded (*opened*) without a bound, because an earlier release may have written it without one. The
    work for a value grows with its depth. So a write is refused only if its value is deeper than all that were loaded.
    """

    def __init__(self) -> None:
        self._deepest = 0

    def opening(self, load: Convert) -> Convert:
        """Return ``load``, which notes the depth of each value for which a union has tried several members."""

        def load_and_note(wire: object) -> object:
            budget = _Budget(wire, _NO_BOUND)
            value = _convert_with(budget, load, wire)
            if budget.is_used:
                self._deepest = max(self._deepest, _depth_of(value))
            return value

        return load_and_note

    def writing(self, dump: Convert, *, is_state: bool) -> Convert:
        """Return ``dump``, which raises a `ShapeError` if a value of a new depth takes too many steps."""
        # A result may be a little deeper than the state that it wraps. A state may not: it is loaded again later, which
        # would raise `_deepest` each time.
        further_levels = 0 if is_state else _LEVELS_AROUND_A_STATE

        def check(value: object) -> object:
            if _budget.get() is not None:
                return dump(value)
            try:
                return _convert_with(_Budget(value, STEPS), dump, value)
            except TooMuchWork:
                pass
            if self._deepest and _depth_of(value) <= self._deepest + further_levels:
                return dump(value)
            try:
                return _convert_with(_Budget(value, STEPS * OWN_VALUES_TIMES), dump, value)
            except TooMuchWork:
                raise _refusal(STEPS * OWN_VALUES_TIMES) from None

        return check


stored_depth: Final = StoredDepth()
"""One for the process, since one annotation opens a value and another one returns it."""


def _convert_with(budget: _Budget, convert: Convert, value: object) -> object:
    """Return the converted value; raise `TooMuchWork` if that has overdrawn ``budget``."""
    token = _budget.set(budget)
    try:
        converted = convert(value)
    except Exception:
        if not budget.is_overdrawn:
            raise
    else:
        if not budget.is_overdrawn:  # a validator of the program may have swallowed the exception
            return converted
    finally:
        _budget.reset(token)
    raise TooMuchWork


def _refusal(steps: int) -> ShapeError:
    found = f"nested unions that take more than {steps:,} steps to read"
    return ShapeError(found, f"less nesting, or unions whose members each have {TAG}, as their discriminator")


def _depth_of(whole: object) -> int:
    """Return the number of levels in a value. A part that occurs again, such as a node's parent, counts once."""
    seen: dict[int, object] = {}  # it holds the parts, so that no two get the same id
    level = [whole]
    depth = 0
    while True:
        new = {id(part): part for part in level if type(part) not in _SCALARS and id(part) not in seen}
        if not new:
            break
        seen |= new
        level = [inner for part in new.values() for inner in _contents(part)]
        depth += 1
    return depth


def parts_in(whole: object) -> Iterator[object]:
    """Yield a value and all that it contains, the outer parts first. For a value that contains itself it never ends."""
    levels: deque[Iterable[object]] = deque([[whole]])
    while levels:
        for part in levels.popleft():
            yield part
            if type(part) not in _SCALARS:
                levels.append(_contents(part))


def _contents(part: object) -> Iterable[object]:
    if isinstance(part, (Enum, type)):
        return ()  # a member and its class refer to each other, so a small value would seem to have no end
    if isinstance(part, Mapping):
        return [*part.values()]  # a copy, since a validator may change the map between two steps
    if isinstance(part, (list, tuple, set, frozenset, deque)):
        return [*part]
    if hasattr(part, "__dict__"):
        return [*vars(part).values()]
    names = getattr(part, "__dataclass_fields__", getattr(part, "__slots__", ()))
    return [getattr(part, name, None) for name in names]
