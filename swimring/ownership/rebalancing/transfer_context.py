"""The rules and the counters that are shared by the two ways in which stored states (copies) move between nodes.

A drain is *late* when it is short of time. A key is *due* while its copy has yet to be sent.
"""

import enum
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

from swimring._internal.value_class import value_class
from swimring.errors import CallError, HandlerFailed, InvalidRequest, NoSuchHandler
from swimring.ownership.leases.context import Context
from swimring.ownership.peers.refused_members import is_refusal
from swimring.state import PackedCopies, StateKey

from .lanes import Bandwidth, HeadStart

BROUGHT: Final = "brought"
"""The other node had no copy, or an older one, and has stored this one."""
KEPT: Final = "kept"
"""The other node had the same or a newer copy."""
REFUSED: Final = "refused"
"""The other node refused the copy, because it has seen a later owner or has another ring; the key is offered again."""
FAILED: Final = "failed"
"""The other node did not answer."""


class _Phase(enum.Enum):
    SERVING = enum.auto()
    DRAINING = enum.auto()
    LATE = enum.auto()
    """The drain is short of time, so it sends copies only to their owners, which pass them on to the replicas."""


class Targets:
    """The keepers that have to confirm a copy of this node.

        this node is    while it serves    while it drains    when the drain is late
        the owner       the replicas       the replicas       the replicas
        a replica       the owner          all others         all others
        no keeper       all                all                the owner

    A replica can leave the other replicas to the owner. A node that drains cannot, or keys would lack a copy just when
    the next node of a rolling deploy stops.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self._phase = _Phase.SERVING
        self._can_wait: Callable[[StateKey], bool] = lambda _state_key: False

    @property
    def is_draining(self) -> bool:
        """Whether this node drains, late or not."""
        return self._phase is not _Phase.SERVING

    @property
    def is_late(self) -> bool:
        """Whether `is_put_off` may be true for any key."""
        return self._phase is _Phase.LATE

    def among(self, keepers: tuple[str, ...]) -> tuple[str, ...]:
        """Return the targets of a copy with these ``keepers``, the owner first."""
        if self._me not in keepers:
            return keepers[:1] if self.is_late else keepers
        if self._me != keepers[0] and not self.is_draining:
            return keepers[:1]
        return tuple(name for name in keepers if name != self._me)

    def is_put_off(self, state_key: StateKey, keepers: tuple[str, ...]) -> bool:
        """Return whether a late drain leaves this copy where it is, so that others move first."""
        return self.is_late and self._me not in keepers and self._can_wait(state_key)

    def begin_drain(self) -> None:
        """Record that this node drains."""
        if self._phase is _Phase.SERVING:
            self._phase = _Phase.DRAINING

    @contextmanager
    def late(self, *, can_wait: Callable[[StateKey], bool]) -> Iterator[None]:
        """Count the drain as late during the block. The keys that ``can_wait`` are put off."""
        self._phase = _Phase.LATE
        self._can_wait = can_wait
        try:
            yield
        finally:
            self._phase = _Phase.DRAINING


class TransferStats:
    """Counters of the transfers since the start of the node."""

    def __init__(self) -> None:
        """Start at zero."""
        self.results = Counter[str](dict.fromkeys((BROUGHT, KEPT, REFUSED, FAILED), 0))
        """Offered copies, by result."""
        self.copies_sent = 0
        """Copies that were sent with their states, singly or in parcels."""
        self.parcels = 0
        """Parcels that another node has answered."""
        self.finished = 0
        """Completed hand-offs: each lasts from the first key that is due until none is."""
        self.seconds = 0.0
        """Their total duration."""
        self.began: float | None = None
        """When the current hand-off began."""

    def count(self, result: str, copies: int = 1) -> None:
        """Count offered copies with this ``result``."""
        self.results[result] += copies

    def count_sent(self, copies: int) -> None:
        """Count copies that were sent with their states."""
        self.copies_sent += copies

    def count_parcel(self) -> None:
        """Count an answered parcel."""
        self.parcels += 1

    def begin(self, *, now: float) -> None:
        """Record that keys are due."""
        if self.began is None:
            self.began = now

    def end(self, *, now: float) -> None:
        """Record that no key is due."""
        if self.began is not None:
            self.finished += 1
            self.seconds += now - self.began
            self.began = None


@value_class
class TransferContext:
    """What `ParcelSender` and `SingleTransfer` share."""

    targets: Targets
    head_start: HeadStart
    """Delays transfers after a change of the ring, so that the keys for which callers wait move first."""
    bandwidth: Bandwidth
    """Limits the bytes that all transfers send in a second."""
    stats: TransferStats
    on_progress: Callable[[], None]
    """Has to be called whenever keys begin to move, or cease to be due."""
    wait_progress: Callable[[], Awaitable[None]]
    """Waits for the next call of `on_progress`."""


def have_leases(context: Context, copies: PackedCopies) -> list[bool]:
    """Return for each key whether it is open on this node, or is being opened."""
    leases = context.leases
    return [(copies.service, key) in leases for key in copies.keys] if leases else [False] * len(copies)


def is_lasting(error: CallError) -> bool:
    """Return whether the same request would fail again, although the other node is reachable."""
    return is_refusal(error) or isinstance(error, InvalidRequest | HandlerFailed | NoSuchHandler)
