"""The trials that only warn unless the search is strict: further faults, and a second look at doubtful trials.

A trial that may fail a test needs many excuses, and a bug can hide behind each of them:

    ordinary trial   a call is refused -> its permit is never released -> the test hangs    undecided
    extra trial      the same fault, `closely`; without the fault the test does not hang    warns

Invariant: extra trials take nothing from the ordinary ones, neither budget nor faults, and never count against a pass.

These undecided trials get a second look, outside of any budget:

- a hang, unless a node was killed and a handler waits for a Trio lock: that may be a global, which real processes do
  not share;
- the test's own time limit, which added waits then extend;
- a wrong order of items, or an overlapping call with a part of the other's answer;
- an error well after the fault. A repeatable call whose handler has raised is sent again after the recovery;
- a broken stream or channel of the test. Without ``node.follow`` the test cannot go on, so the call is only reopened
  after the recovery, and sent nothing. It must not raise or stay silent because of the fault. Silence is allowed if
  later calls could have fed it.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from .reports import Undecided, failing_line
from .run_state import HANGS_AFTER, Trial
from .verdicts import Judge, Verdict

if TYPE_CHECKING:
    from collections.abc import Iterator

    from .agenda import Faults
    from .script import Script
    from .trials import TrialRun
    from .verdicts import RunTest

BREAKS_A_GLOBAL: Final = "a fault leaves a global of the program broken, so that the test cannot run again"


class ExtraTrials:
    """The extra trials of one test.

    Attributes:
        judge: their own judge. Its runs without a fault differ from those of ordinary trials.
        tried: their number so far.
        warnings: the lines of one warning for each symptom.
        has_broken_a_global: whether one of them has left the process so that the test fails without a fault.
    """

    def __init__(self, run_test: RunTest, script: Script, *, budget: int) -> None:
        """Allow ``budget`` trials beside the repetitions of doubtful ones."""
        self.judge = Judge(run_test)
        self.tried = 0
        self.warnings: dict[str, list[str]] = {}
        self.has_broken_a_global = False
        self._script = script
        self._budget = budget
        self._doubts: list[tuple[str, Faults]] = []
        self._verdicts = Counter[str]()
        self._undecided = Undecided()
        self._reopened = 0

    @property
    def has_budget(self) -> bool:
        """Whether a further fault may be tried."""
        return self._verdicts.total() < self._budget

    def doubt(self, run: TrialRun) -> None:
        """Remember to repeat the ordinary trial of ``run``."""
        self._doubts.append((symptom_of(run), run.trial.faults))

    def pop_doubt(self) -> Faults:
        """Return the faults of the next doubtful trial whose symptom has no warning yet; nothing if none is left."""
        while self._doubts:
            symptom, faults = self._doubts.pop(0)
            if symptom not in self.warnings:
                return faults
        return ()

    def repeat(self, faults: Faults) -> Verdict:
        """Return the verdict on a doubtful trial as an extra one."""
        closely = tuple(fault._replace(is_close=True) for fault in faults)
        return self._judge(Trial.of(closely, self._script))

    def spend(self, trial: Trial) -> Verdict:
        """Return the verdict on ``trial``, which counts against the budget."""
        verdict = self._judge(trial)
        self._verdicts[verdict.kind] += 1
        if verdict.kind == "undecided":
            self._undecided.add(verdict.run, verdict.reason)
        return verdict

    def still_passes(self) -> bool:
        """Return whether the test passes without a fault, as pytest's own run of it has to."""
        return not self.judge.run(Trial(deadline=self._script.ended + HANGS_AFTER, is_extra=True)).errors

    def blame(self) -> Verdict | None:
        """Return the failure of the latest fault if a global is newly found broken; else None."""
        if self.has_broken_a_global or self.judge.last_with_fault is None or self.still_passes():
            return None
        self.has_broken_a_global = True
        return Verdict("fails", self.judge.last_with_fault, BREAKS_A_GLOBAL)

    def summary(self) -> Iterator[str]:
        """Yield the counts, and what the trials leave open."""
        if counted := self._verdicts.total() - self._verdicts["void"]:
            yield f"{self._verdicts['survived']} of {counted} extra faults survived"
            yield from (f"    {line}" for line in self._undecided.lines())
        if self._reopened:
            yield (
                f"not tried: the rest of the test in {self._reopened} of the trials, where its own stream broke; "
                "the call was only opened again"
            )

    def _judge(self, trial: Trial) -> Verdict:
        self.tried += 1
        verdict = self.judge.judge(trial)
        run = verdict.run
        self._reopened += verdict.kind == "survived" and run.reopening is not None
        if run.errors and not run.is_served_again:
            # A broken global fails the control runs, too, which then seem to explain the trial.
            return self.blame() or verdict
        return verdict


def symptom_of(run: TrialRun) -> str:
    """Return how ``run`` has ended."""
    if run.hang:
        return "hang"
    return ", ".join(f"{type(error).__name__} {failing_line(error)}" for error in run.errors[:1])


def accepted_by(run: TrialRun, script: Script) -> list[str]:
    """Return the names by which ``swimring_accept`` silences the warning of ``run``, the most useful first."""
    passage = run.record.passage_of(run.trial.faults[0])
    names: list[str] = []
    if (site := run.failed_call(script)) is not None:
        names += site.accepted_by
    if passage.step is not None and passage.step.method != "cast":
        service, command = passage.step.handler
        names += [f"{service} {command}", service]
    return [*names, *passage.site.accepted_by]
