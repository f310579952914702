"""Notice that an extra trial has broken a global of the user, such as the semaphore of a module.

All runs of a test share the globals. Once one is broken, the test fails even without a fault, so each later run would
mislead. The search therefore runs the test without faults after each extra trial that ends with an error, and once at
its end, since even a trial that survives can break one. If that run fails, the latest extra trial gets the blame.

A global that an ordinary trial has broken needs no blame: pytest's own run of the test then fails.
"""

from .runs import Run, RunTrial, Trial
from .verdicts import Evidence, Judgement, judge_run
lazy from .script import Script


class GlobalsCheck:
    """Makes all runs of a search, and remembers which one is to blame if a global turns out to be broken."""

    def __init__(self, run_trial: RunTrial, script: Script) -> None:
        """Make all runs by ``run_trial``."""
        self.is_broken = False
        """Whether an extra trial has got the blame for a broken global. The search then ends."""
        self._run_trial = run_trial
        self._script = script
        self._suspect: Run | None = None
        """The latest run of an extra trial that has had a fault, unless an ordinary run has passed since.

        An ordinary run that fails does not clear it: the suspect may be the cause.
        """

    def run_ordinary(self, trial: Trial) -> Run:
        """Make a run of an ordinary trial. If it passes, the extra trials before it have broken nothing."""
        run = self._run_trial(trial)
        if not (run.errors or run.hang or trial.is_prompted):  # a prompted test does not see the program's answers
            self._suspect = None
        return run

    def run_extra(self, trial: Trial) -> Run:
        """Make a run of an extra trial, which may later get the blame."""
        run = self._run_trial(trial)
        if run.has_had_fault:
            self._suspect = run
        return run

    def run_without_faults(self) -> bool:
        """Return whether the test still passes, as pytest's own run of it has to. This blames no trial."""
        return not self._run_trial(Trial.without_faults(self._script)).errors

    def run_and_blame(self) -> Judgement | None:
        """Run the test without a fault. If it newly fails there, return the failure of the suspect."""
        if self.is_broken or self._suspect is None:
            return None
        if self.run_without_faults():
            return None
        self.is_broken = True  # case: broken global
        return judge_run(self._suspect, Evidence.BROKEN_GLOBAL)

    def close(self) -> None:
        """Let go of the latest run, whose errors hold a whole cluster. No run may follow."""
        self._suspect = None
