"""The queue of the keys whose stored states (copies) this node has to send to other nodes, one by one.

A key is due, waits a moment (`LATER`), or waits for a retry after a rejection. In flight, it is still unsettled.

`Declines` records the copies that a leaving node cannot get rid of, because their new owners keep refusing them.
"""

import itertools
import math
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from swimring._internal.backoff import Backoff
from swimring.state import StateKey

LATER: Final = 1.0
"""Seconds that a key waits which its owner has just loaded: its first write often brings the copy there anyway."""
RANGES: Final = 64
"""The number of equal parts of the hash ring, whose keys are sent one part after the other.

A part is large enough for almost every node to own keys in it, so that all nodes receive copies at the same time.
"""
FIRST_PAUSE: Final = 0.05
MAX_PAUSE: Final = 2.0
DECLINED_AFTER: Final = 10.0
"""Seconds for which an owner has to keep refusing a copy until the refusal counts as final."""


class _RangeQueue:
    """Keys, taken range by range around the ring; within a range in the order of their arrival."""

    def __init__(self, range_of: Callable[[StateKey], int]) -> None:
        self._range_of = range_of
        self._range_by_key: dict[StateKey, int] = {}  # cached, because computing it takes most of the time
        self._ranges: list[dict[StateKey, None]] = [{} for _ in range(RANGES)]
        self._current = 0

    def __len__(self) -> int:
        return len(self._range_by_key)

    def __contains__(self, state_key: StateKey) -> bool:
        return state_key in self._range_by_key

    def add(self, state_key: StateKey, index: int | None) -> None:
        if state_key not in self._range_by_key:
            index = self._range_by_key[state_key] = self._range_of(state_key) if index is None else index
            self._ranges[index][state_key] = None

    def remove(self, state_key: StateKey) -> None:
        del self._ranges[self._range_by_key.pop(state_key)][state_key]

    def take(self, limit: int) -> list[StateKey]:
        """Remove and return up to ``limit`` keys, beginning with the range where the last call ended."""
        taken: list[StateKey] = []
        for _ in range(RANGES):
            current = self._ranges[self._current]
            keys = list(itertools.islice(current, limit - len(taken)))
            for state_key in keys:
                self.remove(state_key)
            taken += keys
            if current:
                break
            self._current = (self._current + 1) % RANGES
        return taken


class TransferQueue:
    """The queued keys, at most one item for each copy on this node.

    The most called keys go first, all others range by range, so that an interrupted transfer has completed whole
    ranges. Rejected keys are retried together with exponential back-off: a peer may reject a key for as long as its new
    owner is opening it.
    """

    def __init__(self, range_of: Callable[[StateKey], int]) -> None:
        """Start empty; ``range_of`` returns the index of the range, of `RANGES`, that has the key."""
        self._first: dict[StateKey, None] = {}
        """The most called keys, as an ordered set. They are due, as are those in `_ready`."""
        self._ready = _RangeQueue(range_of)
        self._later: OrderedDict[StateKey, float] = OrderedDict()
        """Keys that are not due yet, with their times, the earliest first."""
        self._rejected: dict[StateKey, None] = {}
        self._unsettled: dict[StateKey, int] = {}
        """The keys whose copies may be missing elsewhere, numbered in the order in which they became so."""
        self.arrivals = 0
        """The number that the last key has got in `_unsettled`."""
        self._retry_at = math.inf
        self._backoff = Backoff(FIRST_PAUSE, MAX_PAUSE)

    def __len__(self) -> int:
        return len(self._first) + len(self._ready) + len(self._later) + len(self._rejected)

    def __contains__(self, state_key: StateKey) -> bool:
        queued = state_key in self._first or state_key in self._ready
        return queued or state_key in self._later or state_key in self._rejected

    @property
    def ready(self) -> int:
        """Number of keys that are due."""
        return len(self._first) + len(self._ready)

    @property
    def unfinished(self) -> int:
        """Number of keys that are due or were rejected."""
        return self.ready + len(self._rejected)

    @property
    def next_time(self) -> float:
        """When more keys will be due."""
        return min(next(iter(self._later.values()), math.inf), self._retry_at)

    @property
    def first_unsettled(self) -> float:
        """The number of the key that has been unsettled for longest; infinity if all are settled."""
        return next(iter(self._unsettled.values()), math.inf)

    def is_settled(self, state_key: StateKey) -> bool:
        """Return whether the copy of that key is where it belongs, by the last answers of the other nodes."""
        return state_key not in self._unsettled

    def settle(self, state_key: StateKey) -> None:
        """Record that the copy of a dequeued key is where it belongs, unless the key was queued again meanwhile."""
        self._unsettled.pop(state_key, None)
        # A key that was queued again gets a new number, so that a wait for the earlier keys can end without it.
        if state_key in self:
            self._unsettle(state_key)

    def _unsettle(self, state_key: StateKey) -> None:
        if state_key not in self._unsettled:
            self.arrivals += 1
            self._unsettled[state_key] = self.arrivals

    def add(self, state_key: StateKey, index: int | None = None) -> None:
        """Make a key due at once. ``index`` is that of its range, if the caller has it."""
        self._unsettle(state_key)
        if state_key not in self._first:
            self._ready.add(state_key, index)

    def add_later(self, state_key: StateKey, *, now: float) -> None:
        """Make a key due in `LATER` seconds."""
        self._unsettle(state_key)
        self._later.pop(state_key, None)  # move it to the end: the keys are in the order of their times
        self._later[state_key] = now + LATER

    def add_rejected(self, state_key: StateKey, *, now: float) -> None:
        """Retry a key after the current pause."""
        self._unsettle(state_key)
        if not self._rejected:
            self._retry_at = now + self._backoff.pause
        self._rejected[state_key] = None

    def update(self, *, now: float, hurry: bool = False, is_busy: bool = False) -> None:
        """Move the keys whose time has come to those that are due; with ``hurry``, all except rejected ones.

        ``is_busy`` means that keys are in flight. They may be rejected again, so the back-off goes on.
        """
        while self._later and (hurry or next(iter(self._later.values())) <= now):
            self.add(self._later.popitem(last=False)[0])
        if self._retry_at <= now:
            self._backoff.next_pause()  # so that keys which are rejected again wait longer
            self._retry_rejected()
        elif not len(self) and not is_busy:
            self._backoff.reset()

    def retry(self) -> None:
        """Retry rejected keys at once, because a change of the rings may have ended the reason."""
        self._backoff.reset()
        self._retry_rejected()

    def _retry_rejected(self) -> None:
        rejected = self._rejected
        self._rejected = {}
        self._retry_at = math.inf
        for state_key in rejected:
            self.add(state_key)

    def put_first(self, calls: Mapping[StateKey, int]) -> None:
        """Move the keys in ``calls`` to the front, the most called first. They are few among all keys."""
        hottest = sorted((key for key in calls if key in self._ready), key=lambda key: -calls[key])
        for state_key in hottest:
            self._ready.remove(state_key)
        self._first = dict.fromkeys((*hottest, *self._first))

    def take(self, limit: int) -> list[StateKey]:
        """Remove and return up to ``limit`` keys that are due; they can be added again at once."""
        taken = list(itertools.islice(self._first, limit))
        for state_key in taken:
            del self._first[state_key]
        taken += self._ready.take(limit - len(taken))
        for state_key in taken:
            self._rejected.pop(state_key, None)
        if not self._rejected:
            self._retry_at = math.inf
        return taken


class Decline(NamedTuple):
    """The refusal of a copy."""

    cause: str
    nodes: int
    """How many of the nodes for the key have refused: 1 for the owner, 2 with the node behind it."""


class Declines:
    """The copies of a draining node that their owners cannot accept; at most one item for each copy.

    One refusal proves little: a full owner may be closing idle keys, or sending copies to a node that has just joined.
    """

    def __init__(self) -> None:
        self._since: dict[StateKey, float] = {}
        self._final: dict[StateKey, Decline] = {}

    def note(self, state_key: StateKey, decline: Decline, *, now: float) -> None:
        """Record that the owner of a key has refused its copy."""
        self._since.setdefault(state_key, now)
        if self.is_final(state_key, now=now):
            self._final[state_key] = decline

    def is_final(self, state_key: StateKey, *, now: float) -> bool:
        """Return whether the owner has refused that copy for so long that a refusal at this time is final."""
        return now >= self._since.get(state_key, now) + DECLINED_AFTER

    def get(self, state_key: StateKey) -> Decline | None:
        """Return the final refusal of the copy of that key; None if the owner may still accept it."""
        return self._final.get(state_key)

    def clear(self) -> None:
        """Forget all refusals, because the keys may have other owners."""
        self._since.clear()
        self._final.clear()
