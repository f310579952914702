"""The fault of a wall clock."""

# ruff: noqa: ARG002, D102 - `TrialKind` has the signatures, and their docstrings

from collections.abc import Iterator

from swimring.testing.exploration.search.agenda import Candidate, Family, Tier
from swimring.testing.exploration.search.faults import Kind
from swimring.testing.exploration.search.runs import Run
from swimring.testing.exploration.search.script import Action, Passage, Script, Waiting

from .passages import CLOCK_READS
from .trial_kind import TrialKind


class Skew(TrialKind):
    """A handler reads a time just before the one that was read last, as on a machine whose clock is behind."""

    kind = Kind.SKEW
    family = Family.CLOCKS

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        # Work in the background is left out: it may measure a time across steps.
        if passage.action in CLOCK_READS and passage.test_waits is Waiting.FOR_STEP and script.has_several_nodes:
            yield self._trial(passage, Tier.LIKELY)

    def describe(self, failed: Run, script: Script) -> Iterator[str]:
        yield "that line reads a time just before the one that was read last, as on a machine whose clock is behind"
        if failed.passage.action is Action.STAMP:
            yield "that happens to a key when it moves to another node; a counter in its state would keep the order"
