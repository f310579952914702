"""The part of the pytest plugin that explores tests, or replays one trial, and reports the verdicts.

The trials of a test run before pytest's own run of it, and leave no report. The reported run then repeats the trial
that has failed. If none has, it is the test as it is written.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from weakref import WeakSet

import pytest

from swimring.errors import ConfigError
from swimring.net import SystemHost

from .search import Search
from .trials import PointFault, Trial, TrialRun

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from .search import RunTest

PROGRESS_INTERVAL: Final = 5.0
"""Real seconds between two lines about a search that still runs."""
_SUMMARY: Final = "swimring exploration"
"""The name of a property of reports, which also arrives from the processes of xdist."""


class Explorer:
    """The plugin behind ``--swimring-explore`` and ``--swimring-fault``. It serves one test at a time."""

    def __init__(self, config: pytest.Config) -> None:
        """Read the options.

        Raises:
            UsageError: an option is wrong, or does not fit another.
        """
        option = config.option
        if option.swimring_real or option.swimring_seeds != 1:
            raise pytest.UsageError(
                "--swimring-explore and --swimring-fault run in the simulation, under the one seed of --swimring-seed: "
                "leave out --swimring-seeds, --swimring-real and --swimring-real-faults"
            )
        if option.swimring_explore_faults < 1:
            raise pytest.UsageError("--swimring-explore-faults takes a number from 1 on")
        try:
            self._replayed = tuple(map(PointFault.read, option.swimring_fault or ()))
        except ConfigError as error:
            raise pytest.UsageError(str(error)) from None
        self._most_trials: int = option.swimring_explore_faults
        self._search: Search | None = None
        self._teardown_error: BaseException | None = None
        self._failed_in_teardown: WeakSet[TrialRun] = WeakSet()
        self._summaries: list[str] = []
        self._lacks_verdict = not (self._replayed or option.collectonly or hasattr(config, "workerinput"))

    def explore(self, item: pytest.Item, run_test: RunTest, show: Callable[[str], None]) -> None:
        """Search for faults under which ``item`` fails, unless the command line names them; ``show`` the progress."""
        if self._replayed:
            return
        now = SystemHost().boot_time
        shown_at = now()

        def run_with_progress(run: TrialRun) -> Sequence[BaseException]:
            nonlocal shown_at
            if now() >= shown_at + PROGRESS_INTERVAL:
                shown_at = now()
                show(search.progress())
            errors = run_test(run)
            if errors or self._teardown_error is None:
                return errors
            self._failed_in_teardown.add(run)
            return [self._teardown_error]

        search = self._search = Search(run_with_progress, most_trials=self._most_trials)
        search.run()
        item.user_properties.append((_SUMMARY, "\n    ".join(search.summary())))
        if search.runs_only_once:  # it has passed, and a further run would fail without a bug
            item.add_marker(pytest.mark.skip(reason=f"the exploration has no verdict: {search.no_verdict}"))

    def reported_run(self) -> TrialRun | None:
        """Return the run that pytest is to report; None for the test as it is written."""
        if self._search is None:
            return TrialRun(Trial(faults=self._replayed))
        return None if self._search.failure is None else TrialRun(self._search.failure.trial)

    def check_pass(self, run: TrialRun | None) -> None:
        """Fail or skip a test whose reported ``run`` has passed, if that shows nothing."""
        __tracebackhide__ = True
        if run is not None and run.missed:
            pytest.fail(f"the test does not reach the point of '{run.missed[0]}': explore it again", pytrace=False)
        if self._search is None:
            return
        if run is not None and self._search.failure in self._failed_in_teardown:
            pytest.fail(f"the teardown of a fixture fails with {run.describe()}", pytrace=False)
        if run is not None:
            pytest.fail(f"the failure with {run.trial} does not repeat: try --swimring-twice", pytrace=False)
        if self._search.no_verdict:
            pytest.skip(f"the exploration has no verdict: {self._search.no_verdict}")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        """Keep the error of a teardown: a synchronous fixture may check its fake there, after the simulation."""
        if call.when == "teardown":
            self._teardown_error = call.excinfo.value if call.excinfo else None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Collect the summary of a test."""
        summary = dict(report.user_properties).get(_SUMMARY)
        if summary is not None and report.when == "setup":
            self._summaries.append(f"explored {report.nodeid}: {summary}")
        if summary is not None and report.when == "call" and (not report.skipped or hasattr(report, "wasxfail")):
            self._lacks_verdict = False

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Do not let a run succeed in which no test has a verdict."""
        if session.exitstatus == pytest.ExitCode.OK and self._lacks_verdict:
            session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the result of each exploration."""
        for summary in self._summaries:
            terminalreporter.write_line(summary)
        if self._lacks_verdict:
            terminalreporter.write_line("no test with `cluster` has a verdict from its exploration", red=True)
