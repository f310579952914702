"""Decides whether a workflow run that has nothing to do stays in memory, or is suspended.

A node executes at most ``at_once`` runs; each takes a *slot*. A suspended run takes none, but needs a replay to go on.
So a run stays for a short wait, unless all slots are taken.

The hard case is a Trio time limit, such as ``with trio.move_on_after(30): await event.wait()``. It is not stored, and
begins anew in each replay, so in a suspended run the limit would never end. When it ends, the run has to be stuck,
since the journal cannot record that the function has gone on because of it. There are two ways to notice that end:

    the run stays         Trio ends the limit on time. Runs with long limits may take only half of the slots for that
    the run is suspended  the time since its last progress is subtracted from the limit that the replay began anew

A run that stays *gives way* when the last slot is taken: it is suspended until its limit would have ended. The node
remembers that moment. Otherwise the run would wake on a quiet node, stay, and wait for its whole limit once more.

`Suspension.decide` takes the first row that fits:

    the run                                          is                    what is left of its limit
    goes on within `STAY`, and a slot is free       kept in memory
    has no limit                                     suspended
    has given way in an earlier execution            suspended             until the remembered moment
    has a short limit, or half the slots are free   kept in memory        Trio ends it
    has stayed for this limit, and now gives way     suspended             what Trio says, which is exact
    has found no slot to stay                       suspended             what Trio says, less the time suspended

In each row that suspends, a run with nothing left of its limit is stuck instead.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio

from swimring.recipes.workflows.run_state import OpenRun
lazy from swimring.recipes.workflows.replay.invocation import Invocation

lazy from .journal import Journal

STAY: Final = 2.0
"""Seconds that a run waits in memory. For a longer wait it is suspended, and on a full node for any."""
_MAX_LIMIT_ENDS: Final = 10_000
"""Runs that have given way, whose `LimitEnd` a node remembers. For earlier ones the limit can begin anew."""


class Position(NamedTuple):
    """How far a run has got. After a further outcome or a continuation, it may be under another time limit."""

    token: str
    """Identifies the run's journal. ``continue_as`` begins a new journal, with a new token."""
    finished: int
    """The number of entries in that journal."""


@dataclass(frozen=True, slots=True)
class LimitEnd:
    """When a Trio time limit ends, by the wall clock. It holds only while the run is at the same `position`."""

    moment: float
    position: Position


class RunSlots:
    """The runs of one service whose reminder is running on this node. The dispatcher of reminders bounds them."""

    def __init__(self, at_once: int) -> None:
        self._at_once = at_once
        self._left_events: dict[str, trio.Event] = {}
        """By run that has a slot, the event that is set when it leaves."""
        self._offers: dict[str, Callable[[], None]] = {}
        """By run that stays only for a time limit, what wakes its execution."""
        self._limit_ends: dict[str, LimitEnd] = {}

    @property
    def are_all_taken(self) -> bool:
        """Whether a further run would have to queue."""
        return len(self._left_events) >= self._at_once

    @property
    def are_half_free(self) -> bool:
        """Whether a run may keep its slot for a long time."""
        return len(self._left_events) <= self._at_once / 2

    def event_of_leaving(self, run_id: str) -> trio.Event | None:
        """Return the event that is set when a run leaves its slot; None if it has none."""
        return self._left_events.get(run_id)

    @contextmanager
    def take(self, run_id: str) -> Iterator[None]:
        """Count a run during the block."""
        left = trio.Event()
        self._left_events[run_id] = left
        if self.are_all_taken:  # the dispatcher does not report its queue, but the next run would stand in it
            while self._offers:
                _, wake = self._offers.popitem()
                wake()
        try:
            yield
        finally:
            left.set()
            if self._left_events.get(run_id) is left:  # the key may have left the node and come back
                del self._left_events[run_id]
                self._offers.pop(run_id, None)

    def offer(self, run_id: str, wake: Callable[[], None]) -> None:
        """Call ``wake`` once when the last slot is taken, so that the run can give way."""
        self._offers[run_id] = wake

    def keep_limit_end(self, run_id: str, end: LimitEnd) -> None:
        """Keep ``end`` for the next execution of a run that gives way."""
        self._limit_ends[run_id] = end
        if len(self._limit_ends) > _MAX_LIMIT_ENDS:  # runs that have moved to other nodes never fetch theirs
            del self._limit_ends[next(iter(self._limit_ends))]

    def take_limit_end(self, run_id: str) -> LimitEnd | None:
        """Return and forget what `keep_limit_end` was given."""
        return self._limit_ends.pop(run_id, None)


class Suspension:
    """Decides for one execution."""

    def __init__(self, run: OpenRun, journal: Journal, slots: RunSlots, *, wake: Callable[[], None]) -> None:
        """``wake`` makes the execution call `decide` again."""
        self._run = run
        self._journal = journal
        self._slots = slots
        self._wake = wake
        self._execution_began = run.now()
        self._earlier_limit_end = slots.take_limit_end(run.id)
        """Set if an earlier execution has given way. `decide` hands it on to the next one."""
        self._stayed_at: Position | None = None
        """The position at which the run has last stayed for a time limit."""

    def decide(self, invocation: Invocation, *, pause: float) -> float | None:
        """Return for how long to suspend a run that has nothing to do for ``pause`` seconds; None if it stays.

        If the run stays only for a Trio time limit, ``invocation`` is told to watch for its end.

        Raises:
            Stuck: a Trio time limit would have ended if the run had stayed.
        """
        longest_stay = 0.0 if self._slots.are_all_taken else STAY
        if pause <= longest_stay:
            return None
        limit = invocation.seconds_to_time_limit()
        if limit == math.inf:
            return pause
        position = Position(self._run.state.token, self._run.state.finished)
        earlier = self._earlier_limit_end
        if earlier is not None and earlier.position == position:  # it has given way, and its limit runs on
            left = min(limit, earlier.moment - self._run.now())
            self._keep_limit_end(left, position)
        elif limit <= STAY or self._slots.are_half_free:
            invocation.watch_time_limits()
            self._stayed_at = position
            self._slots.offer(self._run.id, self._wake)
            return None
        elif self._stayed_at == position:  # it gives way
            left = limit
            self._keep_limit_end(left, position)
        else:  # the replay has begun the limit anew
            left = limit - self._seconds_suspended()
        if left <= 0:
            raise invocation.stuck_at_time_limit()
        return min(pause, left)

    def _keep_limit_end(self, left: float, position: Position) -> None:
        if left > 0:  # a run that is stuck begins its limit anew after a ``retry``
            self._slots.keep_limit_end(self._run.id, LimitEnd(self._run.now() + left, position))

    def _seconds_suspended(self) -> float:
        """Return the time from the last outcome or new operation to this execution; 0 if this execution has had one."""
        progressed_at = self._journal.last_outcome_at
        for pending in self._run.state.pending.values():
            progressed_at = max(progressed_at, pending.began)
        return max(0.0, self._execution_began - progressed_at)
