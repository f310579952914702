"""The questions that the search asks about a kind of fault."""

# ruff: noqa: ARG002 - the defaults need none of their arguments

from collections.abc import Iterable
from typing import ClassVar

from swimring.testing.exploration.search.agenda import Agenda, Candidate, Family, Tier
from swimring.testing.exploration.search.faults import Kind, PointFault
from swimring.testing.exploration.search.runs import Run
from swimring.testing.exploration.search.script import Passage, Script, Step
from swimring.testing.exploration.search.verdicts import Judgement, Verdict


class TrialKind:
    """The trials of one kind of fault. It has no state."""

    kind: ClassVar[Kind]
    family: ClassVar[Family]

    def trials_at(self, passage: Passage, script: Script) -> Iterable[Candidate]:
        """Return the trials of this kind that begin at ``passage``."""
        return ()

    def trials_of(self, script: Script) -> Iterable[Candidate]:
        """Return all trials of a kind that has no `trials_at`, since each of its trials depends on the earlier ones."""
        return ()

    def follow_up(self, judgement: Judgement, script: Script, agenda: Agenda) -> None:
        """Add the trials that an ordinary trial suggests, which has had a single fault and has not failed."""
        fault = judgement.run.fault
        if fault.until and judgement.verdict is Verdict.VOID:  # the test has ended before the step that was to overtake
            agenda.add_next(self.family, fault._replace(until=0))

    def describe(self, failed: Run, script: Script) -> Iterable[str]:
        """Return the lines of a report that say what the fault has done, if its name does not."""
        return ()

    def describe_until(self, overtaker: Step) -> str:
        """Return the line of a report in place of those of `describe`, if the fault lasts until a later step."""
        return f"the work there is held back, and {overtaker.label} overtakes it"

    def _trial(self, passage: Passage, tier: Tier, *, until: int = 0, family: Family | None = None) -> Candidate:
        fault = PointFault(self.kind, passage.point, passage.number, until=until)
        return Candidate(family or self.family, tier, (fault,))
