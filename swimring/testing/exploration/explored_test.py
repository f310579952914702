"""Connect the search to the simulation: run its trials for one test, and put its result into words.

An exploration first runs the test without faults, and records its calls and the points where faults can begin: the
script. `Search` then chooses trials, which are runs with a fault at one such point. A failed ordinary trial can fail
the test; a failed extra trial, which is judged more harshly, only warns. `Search` starts no simulation itself, so this
file gives it the function that does.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from swimring.testing.world.runtime.task_gate import current_host

from .branches import recording_branches
from .durations_in_source import ArithmeticWatch
from .logged_warnings import LoggedWarnings
from .search.findings import Finding
from .search.runs import Run, Trial
from .search.trial_loop import NoVerdict, Result, Search, record_script
from .trials import RunTest, TrialRun


def run_trial(run_test: RunTest, trial: Trial) -> Run:
    """Run the test once."""
    running = TrialRun(trial)
    if trial.records_branches:
        return _run_with_branches(run_test, running)
    if not trial.is_further_behind:
        return running.result(run_test(running))
    # Also find out whether the program's code calculates with times. That makes the run slow, so few trials ask for it.
    watch = ArithmeticWatch()
    with watch.watching():
        errors = run_test(running)
    is_installed = bool(running.record.user_packages)  # the watch takes such a program for a library, and skips it
    return replace(running.result(errors), may_calculate_durations=is_installed or watch.may_calculate_durations)


def _run_with_branches(run_test: RunTest, running: TrialRun) -> Run:
    """Leave out the steps after the fault: a read of a damaged state may take a new branch, and has noticed nothing."""
    script = running.trial.script
    assert script is not None
    held = script.passage_of(running.trial.faults[0]).step
    assert held is not None

    def is_wanted() -> bool:
        return running.number <= held.number and current_host() is not None

    with recording_branches(script.user_packages, is_wanted) as taken:
        errors = run_test(running)
    return replace(running.result(errors), branches=frozenset(taken))


class ExploredTest:
    """The exploration of one test. Call `prepare`, then `run` if it has returned true, and then read the result.

    Attributes:
        search: None unless the test can be explored.
        names: the handlers, services and functions that the test reaches, as ``swimring_accept`` names them.
    """

    def __init__(
        self, run_test: RunTest, *, most_trials: int, is_strict: bool = False, accepted: Iterable[str] = ()
    ) -> None:
        """Prepare to try at most ``most_trials`` ordinary faults.

        With ``is_strict``, a warning fails the test. ``accepted`` has the names in the test's ``swimring_accept``
        marks.
        """
        self.search: Search | None = None
        self.names: set[str] = set()
        self._most_trials = most_trials
        self._is_strict = is_strict
        self._accepted = list(accepted)
        self._logged = LoggedWarnings(run_test)
        self._result: Result | None = None

    def prepare(self) -> bool:
        """Record the script, and return whether the test can be explored."""
        script = record_script(self._run_trial)
        if isinstance(script, NoVerdict):
            self._result = script
            return False
        self.names = script.names
        self.search = Search(
            self._run_trial, script, most_trials=self._most_trials, is_strict=self._is_strict, accepted=self._accepted
        )
        return True

    def run(self) -> None:
        """Search until a trial fails the test, or none is left."""
        assert self.search is not None
        self._result = self.search.run()

    def _run_trial(self, trial: Trial) -> Run:
        return run_trial(self._logged.run_test, trial)

    @property
    def failure(self) -> Run | None:
        """The run that has failed the test."""
        return self._result.run if isinstance(self._result, Finding) else None

    @property
    def explanation(self) -> list[str]:
        """The lines that explain the `failure`. The first has the option that repeats it."""
        return self._result.report if isinstance(self._result, Finding) else []

    @property
    def no_verdict(self) -> str:
        """Why the test has neither passed nor failed; empty if it has."""
        return self._result.reason if isinstance(self._result, NoVerdict) else ""

    @property
    def runs_only_once(self) -> bool:
        """Whether a further run in this process would fail, even without a fault."""
        return isinstance(self._result, NoVerdict) and not self._result.can_run_again

    def progress(self) -> str:
        """Return how far the search has come."""
        return "0 of 0 faults tried" if self.search is None else self.search.progress()

    def summary(self) -> list[str]:
        """Return the result, what it leaves open, and the warnings."""
        if self.failure is not None:
            return [f"fails with {self.failure.description}", *self.explanation, *self.notes()]
        if self.search is None or not (self.search.ordinary_tried or self.search.extra_tried):
            return [f"no verdict: {self.no_verdict}", *self.notes()]
        headline, *details = self.search.summary()
        if self.no_verdict:
            headline = f"no verdict: {headline}"
        if isinstance(self._result, NoVerdict) and self._result.advice:
            details.insert(0, self._result.advice)
        return [headline, *details, *self.notes()]

    def warning_lines(self) -> list[str]:
        """Return each warning so far in one line, with the option that repeats it."""
        return ["; ".join(lines[:2]) for lines in self._warnings()]

    def notes(self) -> Iterator[str]:
        """Yield the lines on accepted names, and the warnings."""
        if self.search is not None:
            yield from self.search.accepted_lines()
        for headline, *details in self._warnings():
            yield headline
            for line in details:
                yield f"    {line}"

    def _warnings(self) -> Iterator[list[str]]:
        if self.search is not None:
            yield from self.search.warnings()
        yield from self._logged.warnings(accepted=self._accepted, reached=self.names)
