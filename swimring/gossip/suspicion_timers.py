"""Declares suspects dead when their suspicion ends: one task with a heap of deadlines.

A suspect has until a deadline to refute. Each *confirmation*, a failed probe of another member, brings the deadline
nearer. `Membership` computes the deadlines, and this task waits for them. A task for each suspicion would be simpler,
but a cluster of a thousand members that splits in halves has half a million of them.
"""

import heapq
import itertools
import math
from collections.abc import Callable
from typing import Final

import trio

from swimring.identity import NodeId
from swimring.swim import Change, Profile, Suspicion, shortest_suspicion

from .loop_lag import LoopLag
from .observed_membership import ObservedMembership

_FEW: Final = 64


class SuspicionTimers:
    """The task that declares suspects dead.

    The heap has an entry for each suspicion and one for each confirmation. It is compacted when it has 64 more entries
    than twice the number of suspicions at the last compaction.
    """

    def __init__(self, observed: ObservedMembership, loop_lag: LoopLag, profile: Profile) -> None:
        """Follow the suspicions of ``observed``."""
        self._observed = observed
        self._loop_lag = loop_lag
        self._profile = profile
        self.last_bulk: Callable[[NodeId], float] = lambda _node: -math.inf
        """Returns when bulk data from or to a member last got through a connection for calls."""
        self._due: list[tuple[float, int, Suspicion]] = []
        """The heap: a deadline, a number that breaks ties, and the suspicion."""
        self._numbers = itertools.count()
        self._extended: dict[Suspicion, float] = {}
        """The new deadlines of the suspicions that were extended because this process stalled. Each is so only once."""
        self._compact_above = _FEW
        self._sleep = trio.CancelScope()
        observed.on_change.append(self._on_change)

    def __len__(self) -> int:
        return len(self._due)

    async def run(self) -> None:
        """Wait for deadlines until cancelled."""
        self._compact()
        while True:
            with trio.CancelScope(deadline=self._next_deadline()) as self._sleep:
                await trio.sleep_forever()
            self._end_due(now=trio.current_time())

    def _compact(self) -> None:
        """Reduce the heap to one entry for each running suspicion. Refuted ones leave many more."""
        running = self._observed.membership.suspicions
        self._extended = {each: self._extended[each] for each in running if each in self._extended}
        self._due = [(self._extended.get(each, each.deadline), next(self._numbers), each) for each in running]
        heapq.heapify(self._due)
        self._compact_above = _FEW + 2 * len(running)

    def _next_deadline(self) -> float:
        """Return the first deadline of a suspicion that is still running, so that refuted ones cause no wake-up."""
        while self._due and not self._is_running(self._due[0][2]):
            self._extended.pop(heapq.heappop(self._due)[2], None)
        return self._due[0][0] if self._due else math.inf

    def _is_running(self, suspicion: Suspicion) -> bool:
        return self._observed.membership.suspicion(suspicion.suspect.name) is suspicion

    def _on_change(self, change: Change) -> None:
        if change.suspicion is not None:  # it has begun, or a confirmation has brought its deadline nearer
            # Other suspicions may end sooner too: those that every member which is not a suspect has confirmed.
            for suspicion in (*self._observed.membership.shorten_unanimous(), change.suspicion):
                self._watch(suspicion, until=suspicion.deadline)
            if len(self._due) > self._compact_above:
                self._compact()

    def _watch(self, suspicion: Suspicion, *, until: float) -> None:
        heapq.heappush(self._due, (until, next(self._numbers), suspicion))
        if until < self._sleep.deadline:
            self._sleep.deadline = until

    def _refutation_may_be_unread(self, suspicion: Suspicion, *, now: float) -> bool:
        """Return whether a refutation may still wait in the socket, because this process was paused or is late."""
        has_stalled = self._loop_lag.was_late_since(now - self._profile.probe_interval)
        return has_stalled or now - suspicion.deadline > self._profile.longest_lag

    def _vouched_until(self, suspicion: Suspicion) -> float:
        """Return until when a transfer keeps a suspect alive: data that fills a slow link crowds out refutations.

        A lost machine has sent its last bytes before the suspicion began, so they do not delay its death. Small
        messages do not count: they fill no link, and a member that receives nothing can still send them.
        """
        members = self._observed.membership.active_count
        latest = self.last_bulk(suspicion.suspect)
        return latest + shortest_suspicion(self._profile, members) if latest > suspicion.started else -math.inf

    def _end_due(self, *, now: float) -> None:
        while self._due and self._due[0][0] <= now:
            until, _, suspicion = heapq.heappop(self._due)
            if not self._is_running(suspicion):
                self._extended.pop(suspicion, None)
            elif (vouched_until := self._vouched_until(suspicion)) > now:
                self._watch(suspicion, until=vouched_until)
            elif suspicion not in self._extended and self._refutation_may_be_unread(suspicion, now=now):
                self._extended[suspicion] = now + self._profile.probe_interval
                self._watch(suspicion, until=self._extended[suspicion])
            # An extended suspicion may have older entries in the heap, which must not end it.
            elif until >= self._extended.get(suspicion, -math.inf):
                self._extended.pop(suspicion, None)
                self._observed.declare_dead(suspicion)
