"""Order the trials so that a small budget already covers the likeliest bugs.

Each `Family` of faults has a queue, and gets trials in proportion to its weight. The standard name is weighted fair
queueing. Within a queue, trials are sorted by their `Tier`, and then stay in the order in which they were added.
Weights and tiers are guesses from experience.

Invariant: the order affects only which trials fit into the budget, and never the verdict on a trial. Extra trials,
which mostly only warn, have families of their own, so they never change the order of the ordinary ones.
"""

import bisect
from collections.abc import Callable, Iterable
from enum import Enum, IntEnum
from typing import Final, NamedTuple

from .faults import Faults, PointFault, is_extra


class Tier(IntEnum):
    """How likely a trial is to show a bug. The value is the factor by which its family waits longer for its share."""

    NEXT = 0
    LIKELY = 2
    POSSIBLE = 3
    UNLIKELY = 8


class Family(Enum):
    """Trials that share a queue. Of two families that are equally due, the earlier one goes first."""

    # fmt: off
    #                         label                      weight  takes_extra
    CRASHES =                 "crashes",                 4.0,    False
    FAILED_CALLS =            "failed calls",            4.0,    False
    OVERLAPS =                "overlaps",                3.0,    False
    SLOW_OVERLAPS =           "slow overlaps",           1.5,    False
    RACES =                   "races with stored work",  2.0,    False
    LATE_RETRIES =            "late retries",            1.5,    False
    DELAYS =                  "delays",                  1.5,    False
    SECOND_FAULTS =           "second faults",           1.5,    False
    PARTITIONS =              "partitions",              0.8,    False
    PAUSES =                  "pauses",                  0.8,    False
    STALLS =                  "stalls",                  0.8,    False
    ROLLS =                   "rolls",                   0.5,    False
    LOST_MACHINES =           "lost machines",           0.3,    False
    DRAINS =                  "drains",                  0.2,    False
    CANCELLATIONS =           "cancellations",           1.5,    True
    ABANDONED_CALLS =         "abandoned calls",         1.5,    True
    DEPARTURES =              "callers that leave",      1.5,    True
    OVERTAKEN_RETRIES =       "overtaken retries",       1.0,    True
    OVERTAKEN_SENT_CALLS =    "overtaken sent calls",    1.5,    True
    OVERLAPS_ON_ONE_NODE =    "overlaps on one node",    1.5,    True
    CRASHES_BEFORE_COMMITS =  "crashes before commits",  1.0,    True
    CLOCKS =                  "clocks",                  1.5,    True
    BLACKOUTS =               "blackouts",               1.0,    True
    OPENINGS =                "late or refused streams", 1.0,    True
    # fmt: on

    def __init__(self, label: str, weight: float, takes_extra: bool) -> None:  # noqa: FBT001 - a row of the table
        """A summary shows the ``label``. A family takes either extra trials or ordinary ones."""
        self.label = label
        self.weight = weight
        self.takes_extra = takes_extra


_WEIGHT_OF_STALLS_WITH_LOCKS: Final = 2.0
"""A stall, a long pause of a process, is the fault that takes a lock from its holder."""


class Candidate(NamedTuple):
    """A trial that waits in the agenda."""

    family: Family
    tier: Tier
    faults: Faults


class Agenda:
    """The trials that are still to be run."""

    def __init__(self, candidates: Iterable[Candidate], *, has_locks: bool = False) -> None:
        """Begin with ``candidates``. Within a family and a tier, they keep their order."""
        self._weights = {family: family.weight for family in Family}
        self._queues: dict[Family, list[Candidate]] = {family: [] for family in Family}
        self._taken: dict[Family, set[Faults]] = {family: set() for family in Family}
        if has_locks:
            self._weights[Family.STALLS] = _WEIGHT_OF_STALLS_WITH_LOCKS
        for candidate in candidates:
            self.add(candidate)
        self._rotate_pauses()

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def left(self) -> dict[str, int]:
        """Return how many trials each family has left, by its label."""
        return {family.label: len(queue) for family, queue in self._queues.items() if queue}

    def ordinary_left(self) -> int:
        """Return how many ordinary trials are left."""
        return sum(len(queue) for family, queue in self._queues.items() if not family.takes_extra)

    def pop(self, *, ordinary: bool = True, extra: bool = True) -> Faults:
        """Return the faults of the next trial, ``ordinary`` or ``extra`` as allowed; nothing if none is left."""
        waiting = []
        for family, queue in self._queues.items():
            is_wanted = extra if family.takes_extra else ordinary
            if queue and is_wanted:
                waiting.append(family)
        if not waiting:
            return ()
        family = min(waiting, key=self._finish_time)
        faults = self._queues[family].pop(0).faults
        self._taken[family].add(faults)
        return faults

    def add(self, candidate: Candidate) -> None:
        """Queue ``candidate`` behind the others of its tier."""
        assert candidate.family.takes_extra == is_extra(candidate.faults), f"{candidate} is in the wrong family"
        bisect.insort(self._queues[candidate.family], candidate, key=lambda queued: queued.tier)

    def add_next(self, family: Family, fault: PointFault) -> None:
        """Move the trial of ``fault`` to the front, or add it there, unless it has been tried."""
        faults = (fault,)
        if faults in self._taken[family]:
            return
        self._queues[family] = [queued for queued in self._queues[family] if queued.faults != faults]
        self.add(Candidate(family, Tier.NEXT, faults))

    def drop(self, is_needless: Callable[[PointFault], bool]) -> list[PointFault]:
        """Remove the trials whose first fault ``is_needless``, and return these faults."""
        dropped = []
        for family, queue in self._queues.items():
            remaining = []
            for candidate in queue:
                if is_needless(candidate.faults[0]):
                    dropped.append(candidate.faults[0])
                else:
                    remaining.append(candidate)
            self._queues[family] = remaining
        return dropped

    def halve_share(self, family: Family) -> None:
        """Halve the weight of ``family``, at each call anew.

        That also applies to the trials that it has had, so it gets none until the other families have caught up.
        """
        self._weights[family] /= 2

    def _rotate_pauses(self) -> None:
        """Move the first half of the likely pauses behind the second half.

        A pause, a partition and a stall at one point mostly show the same. Without this, a small budget would be spent
        on the same first points in all three queues.
        """
        pauses = self._queues[Family.PAUSES]
        likely = sum(candidate.tier is Tier.LIKELY for candidate in pauses)
        half = likely // 2
        pauses[:likely] = pauses[half:likely] + pauses[:half]

    def _finish_time(self, family: Family) -> float:
        """Return the virtual finish time of the family's next trial. The lowest goes first."""
        taken = len(self._taken[family])
        if family is Family.CRASHES and not taken:
            return 0.0  # the simplest fault gives the simplest report
        tier = self._queues[family][0].tier
        # Without the half, all families would tie at zero before their first trial, whatever their weights.
        return tier * (taken + 0.5) / self._weights[family]
