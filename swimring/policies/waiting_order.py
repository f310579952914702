"""The order of a line that refuses no waiter: *adaptive LIFO*.

Streams and reads of the storage cannot be refused, because their callers cannot repeat them. But a line that grows
serves each waiter just before its deadline, so all slots are busy and no work ends in time. The *time* of a waiter is
the seconds from its arrival until its deadline. With a time of 5 s and work of 1 s:

    A has waited 3.9 s, and ends in time        the line keeps its order, however long it is
    B has waited 4.5 s, and is cancelled        its slot was *wasted*: a *spell* begins
    Z has just arrived, and passes C to Y       during the spell, the newest waiter goes first
    ten seconds later                           new waiters are served in order, and before those that were passed over

A *slot* is the permission to run, for which the line waits. A *spell* is a period of at least 10 s in which the newest
waiter goes first. Waiters with more than twice the time of the one that began it keep their order.

Invariant: only a wasted slot changes the order, and only for one spell. A waiter that was subject to a spell cannot
begin another. It may be late only because it was passed over, and the line would then never return to its order.
"""

import math
from collections import OrderedDict
from typing import Final, NamedTuple

from .admission import LATE, PROOF_LASTS, SIMILAR

LONG_WAIT: Final = 0.25
"""The part of its time that a waiter must have spent in the line, for the line to be the cause of its time-out."""


class _Wait(NamedTuple):
    began: float
    time: float


class WaitingOrder[T]:
    """The waiters of one line. Each of them costs constant time."""

    __slots__ = ("_in_order", "_of_spell", "_time", "_until")

    def __init__(self) -> None:
        """Begin empty, and in order."""
        # These are no plain dictionaries, which have to skip all deleted entries to find their first item.
        self._of_spell: OrderedDict[T, _Wait] = OrderedDict()
        """The waiters that have arrived before the end of the last spell, the oldest first."""
        self._in_order: OrderedDict[T, _Wait] = OrderedDict()
        """Those that have arrived since."""
        self._until = -math.inf
        """When the last spell ends."""
        self._time = 0.0
        """The time of the waiter that has begun it."""

    def __len__(self) -> int:
        return len(self._of_spell) + len(self._in_order)

    def add(self, waiter: T, *, deadline: float, now: float) -> None:
        """Add a waiter that arrives."""
        waiters = self._of_spell if now < self._until else self._in_order
        waiters[waiter] = _Wait(now, deadline - now)

    def remove(self, waiter: T) -> None:
        """Remove a waiter that leaves without a slot."""
        waiters = self._of_spell if waiter in self._of_spell else self._in_order
        del waiters[waiter]

    def pop(self, *, now: float) -> T:
        """Remove and return the waiter that gets the next slot. The line must not be empty."""
        oldest = next(iter(self._of_spell.values()), None)
        # The oldest waiter keeps its rank if it has far more time than the one that began the spell. If its caller has
        # put off the deadline, its wait so far is the better measure of that time.
        if oldest is not None and self._is_patient(max(oldest.time, now - oldest.began)):
            waiter, _ = self._of_spell.popitem(last=False)
        elif self._in_order:
            waiter, _ = self._in_order.popitem(last=False)
        else:
            waiter, _ = self._of_spell.popitem(last=True)
        return waiter

    def note_failure(self, *, began: float, waited: float, deadline: float, now: float) -> None:
        """Record that a waiter leaves its slot without a result. If it has wasted the slot, begin a spell."""
        time = deadline - began
        # It has waited for over a quarter of its time, and fails when at least 90 % (`LATE`) of that time is over.
        is_wasted = waited > LONG_WAIT * time and now - began >= LATE * time
        was_in_order = began >= self._until or self._is_patient(time)
        if is_wasted and was_in_order:
            self._time = time
            self._until = now + max(PROOF_LASTS, time)
            self._of_spell.update(self._in_order)
            self._in_order.clear()

    def _is_patient(self, time: float) -> bool:
        """Return whether ``time`` is far longer than that of the waiter which began the last spell."""
        return time > SIMILAR * self._time
