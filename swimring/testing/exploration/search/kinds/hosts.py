"""The faults that hit a whole process: the one that passes the point, or all of them.

Only a crash, freeze, partition or pause is a host fault. After the four other kinds here, the test waits until the
program has had time to recover.
"""

# ruff: noqa: ARG002, D102 - `TrialKind` has the signatures, and their docstrings

import math
from collections.abc import Iterator
from typing import Final

from swimring.testing.exploration.search.agenda import Agenda, Candidate, Family, Tier
from swimring.testing.exploration.search.faults import HOST_FAULTS, Kind, PointFault
from swimring.testing.exploration.search.script import AWAITS, Action, Passage, Script, Step, Waiting
from swimring.testing.exploration.search.verdicts import Judgement, Verdict

from .passages import MOST_PASSAGES, is_reply_to_test
from .trial_kind import TrialKind

_ACTIONS_OF_HOST_FAULTS: Final = AWAITS | {Action.EXIT, Action.COMMIT, Action.ANSWER}


class _HostFault(TrialKind):
    """One of the four `HOST_FAULTS`, during which the test goes on calling."""

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        if not _can_hit_host(passage):
            return
        # The same fault at the commit, a moment earlier, mostly shows the same.
        follows_commit = passage.action is Action.ANSWER and passage.step is not None and passage.step.commits
        yield self._trial(passage, Tier.POSSIBLE if follows_commit else Tier.LIKELY)

    def follow_up(self, judgement: Judgement, script: Script, agenda: Agenda) -> None:
        """Add a second host fault in the code for recovery, which has run only because of the first.

        Other kinds get none. No ``except`` block can finish its compensation for a failed call if its node crashes.
        """
        first = judgement.run.fault
        if first.until:
            return
        for passage in judgement.run.record.passages.values():
            if passage.point in script.passed or not _can_hit_host(passage):
                continue
            for kind in HOST_FAULTS:
                is_crash_in_recovery = kind is first.kind is Kind.CRASH and passage.number == 1
                tier = Tier.LIKELY if is_crash_in_recovery else Tier.UNLIKELY
                second = PointFault(kind, passage.point, passage.number)
                agenda.add(Candidate(Family.SECOND_FAULTS, tier, (first, second)))


def _can_hit_host(passage: Passage) -> bool:
    return passage.action in _ACTIONS_OF_HOST_FAULTS and passage.number <= MOST_PASSAGES


class Crash(_HostFault):
    """The process is killed, and starts again."""

    kind = Kind.CRASH
    family = Family.CRASHES

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        yield from super().trials_at(passage, script)
        if passage.action is Action.SAVE:
            yield self._trial(passage, Tier.LIKELY, family=Family.CRASHES_BEFORE_COMMITS)
        # Work in the background has had its effects, and a newer write of its key comes before the retry.
        step = passage.step
        if step and passage.action is Action.EXIT and passage.test_waits is Waiting.FOR_BACKGROUND:
            writes = [later for later in script.following(step) if later.has_effect and not script.only_waits(later)]
            if writes and writes[0].subject == step.subject and passage.number == 1:
                yield self._trial(passage, Tier.LIKELY, until=writes[0].number)

    def follow_up(self, judgement: Judgement, script: Script, agenda: Agenda) -> None:
        run = judgement.run
        if judgement.verdict is Verdict.UNDECIDED and run.aftermath.lost_services:
            # State in memory may be lost in a crash, so most crashes of this program will be undecided. It has to
            # survive a drain, though.
            agenda.add_next(Family.DRAINS, run.fault._replace(kind=Kind.DRAIN))
            agenda.halve_share(Family.CRASHES)
        super().follow_up(judgement, script, agenda)

    def describe_until(self, overtaker: Step) -> str:
        return f"the retry of the work there is held back, and {overtaker.label} overtakes it"


class Freeze(_HostFault):
    """The machine is lost: a crash of which the peers get no TCP reset."""

    kind = Kind.FREEZE
    family = Family.LOST_MACHINES


class Partition(_HostFault):
    """The host is cut off until the others have taken over its keys."""

    kind = Kind.PARTITION
    family = Family.PARTITIONS


class Pause(_HostFault):
    """The process stands still until the others have taken over its keys."""

    kind = Kind.PAUSE
    family = Family.PAUSES


class Stall(TrialKind):
    """A pause that outlasts the leases of locks.

    If a later step may overtake the stalled work (``overtaker`` is its number, else 0), the stall lasts until that step
    has run. That shows a process which wakes up and overwrites a newer effect.
    """

    kind = Kind.STALL
    family = Family.STALLS

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        overtaker = script.overtaker(passage)
        if script.has_locks and passage.action in AWAITS:
            tier = Tier.POSSIBLE if passage.action is Action.AWAITED_CALL else Tier.LIKELY
            yield self._trial(passage, tier, until=overtaker)
            if overtaker and passage.test_waits is not Waiting.FOR_STEP:
                yield self._trial(passage, tier)  # also the full stall, in which a background task loses its lock
            return
        if passage.limit < math.inf:
            return  # the stall would only be a late call, which the program may answer with a fallback
        if overtaker and (passage.action in AWAITS or passage.action is Action.ANSWER):
            yield self._trial(passage, Tier.LIKELY, until=overtaker)
        elif passage.action in AWAITS:
            yield self._trial(passage, Tier.POSSIBLE)


class Drain(TrialKind):
    """The process restarts in an orderly way, while a handler waits."""

    kind = Kind.DRAIN
    family = Family.DRAINS

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        if passage.action in AWAITS:
            yield self._trial(passage, Tier.LIKELY)


class Roll(TrialKind):
    """All nodes are drained in turn, between two steps."""

    kind = Kind.ROLL
    family = Family.ROLLS

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        if is_reply_to_test(passage) and passage.step is not None and script.following(passage.step):
            yield self._trial(passage, Tier.LIKELY)


class Blackout(TrialKind):
    """All nodes crash after a step. An effect that is acknowledged has to last."""

    kind = Kind.BLACKOUT
    family = Family.BLACKOUTS

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        if passage.step is None or passage.test_waits is not Waiting.FOR_STEP:
            return
        if is_reply_to_test(passage) and passage.step.has_effect:
            yield self._trial(passage, Tier.LIKELY)
