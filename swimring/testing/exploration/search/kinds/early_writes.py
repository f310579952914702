"""The races of stored work with a write for which the test waits too long. `early_write_judge` checks them.

A test lets consumers, reminders and sent calls end before its next write. A real client does not. So these trials hold
the work, and send that write early, as their *partner*.
"""

# ruff: noqa: D102 - `TrialKind` has the signatures, and their docstrings

from collections.abc import Hashable, Iterator
from typing import Final

from swimring.testing.exploration.search.agenda import Candidate, Family, Tier
from swimring.testing.exploration.search.faults import Kind, PointFault
from swimring.testing.exploration.search.runs import STEP_ENDS_WITHIN, Run
from swimring.testing.exploration.search.script import Action, Caller, Passage, Script, Step

from .trial_kind import TrialKind

_CAN_BE_HELD: Final = frozenset({Action.SLEEP, Action.SOCKET, Action.AWAIT, Action.REPLY, Action.TURN, Action.FINISH})
_MOST_PARTNERS: Final = 2


class _EarlyWrite(TrialKind):
    def trials_of(self, script: Script) -> Iterator[Candidate]:
        """Yield one trial for each point and each handler of a partner. A loop would otherwise take the budget."""
        seen: set[Hashable] = set()
        for passage in script.passages.values():
            step = passage.step
            if step is None or not step.is_sequential:
                continue
            # The trial and its control runs begin at different moments, but have to follow the same writes.
            if step.answered_at > passage.at + STEP_ENDS_WITHIN and not step.is_question:
                continue
            by_handler: dict[Hashable, Step] = {}
            for partner in self._partners(passage, script):
                if partner.number > step.number and _can_be_early(partner, step, script):
                    by_handler.setdefault(partner.handler, partner)
            for partner in [*by_handler.values()][:_MOST_PARTNERS]:
                if (passage.point, partner.handler) not in seen:
                    seen.add((passage.point, partner.handler))
                    fault = PointFault(self.kind, passage.point, passage.number, partner=partner.number)
                    yield Candidate(self.family, Tier.LIKELY, (fault,))

    def _partners(self, passage: Passage, script: Script) -> list[Step]:
        """Return the steps that may race with the work at ``passage``, the likeliest first."""
        raise NotImplementedError


class Race(_EarlyWrite):
    """A consumer or a shared reminder is held where it waits without the turn, while its key is written."""

    kind = Kind.RACE
    family = Family.RACES

    def _partners(self, passage: Passage, script: Script) -> list[Step]:
        start = passage.work_start
        if start is None or start.step is not passage.step or not _may_follow_read(passage, script):
            return []
        callers = [call.step for call in _calls_to(start.site.target, script) if call.step is not None]
        # A question may only seem to write, because the work has committed meanwhile.
        return sorted(callers, key=lambda step: step.is_question)

    def describe(self, failed: Run, script: Script) -> Iterator[str]:
        partner = script.step(failed.fault.partner).label
        yield f"the work waits there without the turn of its key, and meanwhile another caller sends {partner}"


class Overtake(_EarlyWrite):
    """A sent call is held until a later write has reached its receiver, too. Calls of the same sender stay behind."""

    kind = Kind.OVERTAKE
    family = Family.OVERTAKEN_SENT_CALLS

    def _partners(self, passage: Passage, script: Script) -> list[Step]:
        held = passage.step
        if held is None or passage.action is not Action.CALL or not passage.site.is_sent:
            return []
        partners = []
        for call in _calls_to(passage.site.target, script):
            # A test that calls the receiver itself has waited for the sent call on purpose.
            if call.step is None or call.site.caller is Caller.TEST:
                continue
            # A sent call may leave only when the test has gone on to its next question.
            writes = [step for step in _between(held, call.step, script) if not step.is_question]
            cause = writes[-1] if writes else call.step
            takes_same_way = (cause.handler, cause.target, call.site) == (held.handler, held.target, passage.site)
            if not takes_same_way:
                partners.append(cause)
        return partners

    def describe(self, failed: Run, script: Script) -> Iterator[str]:
        partner = script.step(failed.fault.partner).label
        yield f"the sent call is late, and meanwhile another caller sends {partner}, which reaches the same key"


def _may_follow_read(passage: Passage, script: Script) -> bool:
    """Return whether the work can be held at ``passage``. A call after a wait mostly shows the same as that wait."""
    if passage.action is not Action.CALL:
        return passage.action in _CAN_BE_HELD
    return not any(earlier.action in _CAN_BE_HELD for earlier in script.earlier_in_work(passage))


def _calls_to(target: Hashable, script: Script) -> list[Passage]:
    requests = (passage for passage in script.passages.values() if passage.action is Action.CALL)
    return [passage for passage in requests if passage.site.target == target]


def _between(earlier: Step, last: Step, script: Script) -> list[Step]:
    """Return the steps after ``earlier``, up to and including ``last``."""
    return [*script.steps.values()][earlier.number : last.number]


def _can_be_early(partner: Step, held: Step, script: Script) -> bool:
    """Return whether ``partner`` is a write that a client could send right after ``held``."""
    if not (partner.is_sequential and partner.has_effect):
        return False
    skipped = _between(held, partner, script)[:-1]
    return not any(map(partner.needs_answer_of, skipped))
