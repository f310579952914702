"""The part of the pytest plugin that explores tests, or replays one trial, and reports the verdicts.

Ordinary trials can fail the test; extra trials are judged more harshly, and only warn. The trials of a test run before
pytest's own run of it, and leave no report. The reported run then repeats the trial that has failed. If none has, it is
the test as it is written.

A *host fault* is a crash, partition, pause or freeze of a node. Extra trials have faults such as a cancelled call or a
skewed clock. *Steps* are the test's own calls. A test has a *verdict* if its exploration could decide anything.

For each test, the plugin calls `Explorer.explore`, and then makes the `reported_run`. It ends with `explain` if that
run fails, and with `check_pass` if it passes.

``--swimring-fault`` repeats one trial without judging it: it fails if the test fails, or if the point is not reached.
Except for an ordinary host fault, a run without the fault comes first. The limit of pytest-timeout applies to each run.

The summary has at most one warning for each call or ``await`` of the user's code, and for each symptom of extra trials.
The mark ``swimring_accept`` leaves out the failed and late calls to a handler or service. The name of a function leaves
out those at each ``await`` in it. Extra trials are silenced there, and during the test's own calls to those names. A
name that the test does not reach fails it, unless the mark is on its class or module.
"""

import contextlib
import gc
import itertools
import logging
import math
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import pytest

from swimring.errors import ConfigError
from swimring.net import SystemHost
from swimring.testing.exploration.explored_test import ExploredTest
from swimring.testing.exploration.search.faults import PointFault, is_extra
from swimring.testing.exploration.search.reports import explain, name_handlers
from swimring.testing.exploration.search.runs import RunTimedOut, Trial
from swimring.testing.exploration.search.script import Script
from swimring.testing.exploration.trials import RunTest, TrialRun

from .cluster_tests import run_again
from .replacement_process import HAS_BROKEN, ReplacementClient, ReplacementServer, log_reports

PROGRESS_INTERVAL: Final = 5.0
"""Real seconds between two lines about a search that still runs."""
_SUMMARY: Final = "swimring exploration"
"""The name of a property of reports, which also arrives from the processes of xdist."""
_LEFT_OUT: Final = "swimring not explored"
"""The property of a test that runs only as it is written, with the reason."""
_WARNING: Final = "swimring warning"
_RUNS_PER_FULL_COLLECTION: Final = 24
_ACCEPT: Final = "swimring_accept"


class _Aborted(Exception):
    """The exploration of a test cannot go on. The test fails with this text."""


class Explorer:
    """The plugin behind ``--swimring-explore`` and ``--swimring-fault``. It serves one test at a time."""

    def __init__(self, config: pytest.Config) -> None:
        """Read the options.

        Raises:
            UsageError: an option is wrong, or does not fit another.
        """
        self._config = config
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
        if len(self._replayed) > 1 and not all(fault.is_host_fault for fault in self._replayed):
            raise pytest.UsageError("--swimring-fault: only crash, partition, pause and freeze can be combined")
        self._replays_extra = is_extra(self._replayed)
        self._most_trials: int = option.swimring_explore_faults
        self._is_strict: bool = option.swimring_explore_strict
        self._script: Script | None = None
        """For a replay, the record of a run without faults, which has the calls that the trial may send early."""
        self._running: TrialRun | None = None
        # The settings of pytest-timeout for the current test, and when its timer ends and was stopped, in real time.
        self._timeout: Any = None
        self._timer_due = self._timer_stopped = math.inf
        self._why_aborted = ""
        self._exploration: ExploredTest | None = None
        self._teardown_error: BaseException | None = None
        self._failed_in_teardown: list[Trial] = []
        self._summaries: list[str] = []
        self._is_worker = hasattr(config, "workerinput")
        # Cleared by the first test with a verdict. Replays, mere collection and workers of xdist need none.
        self._lacks_verdict = not (self._replayed or option.collectonly or self._is_worker)

    def explore(self, item: pytest.Item, run_test: RunTest, show: Callable[[str], None]) -> None:
        """Search for faults under which ``item`` fails, unless the command line names them; ``show`` the progress."""
        now = SystemHost().boot_time
        shown_at = now()
        shown_warnings: set[str] = set()

        def run_with_progress(run: TrialRun) -> Sequence[BaseException]:
            nonlocal shown_at
            if self._exploration is not None and now() >= shown_at + PROGRESS_INTERVAL:
                shown_at = now()
                show(self._exploration.progress())
                for warning in self._exploration.warning_lines():  # a run that is killed never comes to its summary
                    if warning not in shown_warnings:
                        shown_warnings.add(warning)
                        show(warning)
            return self._run(item, run_test, run)

        self._why_aborted = ""
        self._failed_in_teardown.clear()
        try:
            if not self._replayed:
                with _collecting_between_runs(run_with_progress) as run_and_collect:
                    self._search_faults(item, run_and_collect)
            elif not self._replayed[0].is_host_fault or self._replays_extra:
                self._record_script(run_with_progress)
        except (_Aborted, RunTimedOut) as error:
            self._why_aborted = str(error)
        self._restart_timeout(item)
        if self._exploration is not None:
            summary = (
                [self._why_aborted, *self._exploration.notes()] if self._why_aborted else self._exploration.summary()
            )
            item.user_properties.append((_SUMMARY, "\n    ".join(summary)))
            if self._exploration.warning_lines():
                item.user_properties.append((_WARNING, True))

    def leave_out(self, item: pytest.Item, reason: str) -> None:
        """Report that ``item`` gets no faults, so that its pass is not taken for a verdict."""
        item.user_properties.append((_LEFT_OUT, reason))

    def _search_faults(self, item: pytest.Item, run_test: RunTest) -> None:
        marks = [*item.iter_markers(_ACCEPT)]
        accepted = [str(name) for mark in marks for name in mark.args]
        exploration = ExploredTest(
            run_test, most_trials=self._most_trials, is_strict=self._is_strict, accepted=accepted
        )
        self._exploration = exploration
        if any(mark.kwargs or {type(name) for name in mark.args} != {str} for mark in marks):
            raise _Aborted(f'{_ACCEPT} takes the names of handlers, services or functions, such as "pricing price"')
        if exploration.prepare():
            # The mark of a module or a class need not fit each of its tests.
            own = {name for mark in item.own_markers if mark.name == _ACCEPT for name in mark.args}
            if unknown := sorted(own - exploration.names):
                known = ", ".join(map(repr, sorted(exploration.names))) or "nothing"
                raise _Aborted(f"{_ACCEPT}: the test does not reach {unknown[0]!r}; it reaches {known}")
            exploration.run()
        if exploration.search is not None and exploration.search.extra_tried:
            _collect_garbage()
            if exploration.search.has_broken_a_global:
                item.user_properties.append((HAS_BROKEN, True))
        if exploration.runs_only_once:  # it has passed, and a further run would fail without a bug
            item.add_marker(pytest.mark.skip(reason=f"the exploration has no verdict: {exploration.no_verdict}"))

    def _record_script(self, run_test: RunTest) -> None:
        first = TrialRun(Trial())
        run_test(first)
        self._script = first.record
        fault = self._replayed[0]
        # Both are numbers of steps that the trial sends while the fault holds something back, or 0.
        if max(fault.until, fault.partner) > len(first.record.steps):
            raise _Aborted(f"the test does not make the call of '{fault}': explore it again")

    def _run(self, item: pytest.Item, run_test: RunTest, run: TrialRun) -> Sequence[BaseException]:
        """Run one trial under a new timeout; return its errors, or else the error of a fixture's teardown."""
        self._restart_timeout(item)
        self._running = run
        errors = run_test(run)
        self._running = None
        if self._has_timed_out():
            replay = f"; to see it again: {run.trial}" if run.trial.faults else ", without a fault"
            raise RunTimedOut(f"a run exceeds the timeout of {self._timeout.timeout:g} s{replay}")
        if errors or self._teardown_error is None:
            return errors
        self._failed_in_teardown.append(run.trial)
        return [self._teardown_error]

    def _has_timed_out(self) -> bool:
        """Judge by the time of its timer: pytest-timeout raises its error in any task, and a node may swallow it."""
        if self._timeout is None or min(SystemHost().boot_time(), self._timer_stopped) < self._timer_due:
            return False
        return bool(self._timeout.disable_debugger_detection) or not sys.modules["pytest_timeout"].is_debugging()

    def _restart_timeout(self, item: pytest.Item) -> None:
        if self._timeout is not None and not self._timeout.func_only:  # with that setting, each run has its own timer
            item.ihook.pytest_timeout_cancel_timer(item=item)
            item.ihook.pytest_timeout_set_timer(item=item, settings=self._timeout)

    def reported_run(self) -> TrialRun | None:
        """Return the run that pytest is to report; None for the test as it is written."""
        if self._why_aborted:
            return None
        if self._script is not None:
            trial = Trial.of(self._replayed, self._script)
            if trial.fails_by_hang:  # it has a deadline, so that the hang ends
                return TrialRun(trial)
        if self._exploration is None:
            return TrialRun(Trial.without_deadline(self._replayed, self._script))
        return None if self._exploration.failure is None else TrialRun(self._exploration.failure.trial)

    @contextlib.contextmanager
    def logging_from_fault_on(self, run: TrialRun) -> Iterator[None]:
        """Drop what swimring logs within the block before the fault of ``run`` begins, and say what follows it."""
        announced = {""}

        def is_wanted(record: logging.LogRecord) -> bool:
            if run.describe() not in announced and isinstance(handler, logging.StreamHandler):
                announced.add(run.describe())
                handler.stream.write(f"the lines below follow an injected fault: {run.describe()}\n")
            return bool(run.began) or not record.name.startswith("swimring")

        # The handler of the fixture `caplog` has to get everything, since the test may assert on it.
        handler = getattr(self._config.pluginmanager.getplugin("logging-plugin"), "report_handler", logging.Filterer())
        handler.addFilter(is_wanted)
        try:
            yield
        finally:
            handler.removeFilter(is_wanted)

    def explain(self, run: TrialRun) -> str:
        """Return the beginning of the report on ``run``, which has failed."""
        result = run.result(errors=())
        lines = [f"fails with {run.describe()}"]
        if self._exploration is not None:
            lines += self._exploration.explanation[1:]  # the report has the whole command of the replay
        elif self._script is not None:
            lines += explain(self._script, result, result)
        else:
            lines += name_handlers(result)
        return "\n".join(lines)

    def check_pass(self, run: TrialRun | None) -> None:
        """Fail or skip a test whose reported ``run`` has passed, if that shows nothing."""
        __tracebackhide__ = True
        if self._why_aborted:
            pytest.fail(self._why_aborted, pytrace=False)
        if run is not None and run.missed:
            pytest.fail(f"the test does not reach the point of '{run.missed[0]}': explore it again", pytrace=False)
        if self._exploration is None:
            return
        if run is not None and any(trial is run.trial for trial in self._failed_in_teardown):
            pytest.fail(f"the teardown of a fixture fails with {run.describe()}", pytrace=False)
        if run is not None:
            pytest.fail(f"the failure with {run.trial} does not repeat: try --swimring-twice", pytrace=False)
        if self._exploration.no_verdict:
            pytest.skip(f"the exploration has no verdict: {self._exploration.no_verdict}")

    def pytest_sessionstart(self) -> None:
        """Register the plugin that moves the remaining tests to a new process if a trial damages a user's global."""
        if self._config.getoption("swimring_replacement"):
            self._config.pluginmanager.register(ReplacementServer(self._config))
        else:
            self._config.pluginmanager.register(ReplacementClient())

    def pytest_runtest_protocol(self, item: pytest.Item) -> bool | None:
        """End all fixtures with a test that has broken a global: the replacement may need their ports or databases."""
        if HAS_BROKEN not in dict(item.user_properties):
            return None
        log_reports(item, run_again(item, nextitem=None))
        return True

    @pytest.hookimpl(tryfirst=True, optionalhook=True)
    def pytest_timeout_set_timer(self, settings: Any) -> None:
        """Keep the limit that pytest-timeout has for the current test. It applies to each run."""
        self._timeout = settings
        self._timer_due = SystemHost().boot_time() + settings.timeout
        self._timer_stopped = math.inf

    @pytest.hookimpl(tryfirst=True, optionalhook=True)
    def pytest_timeout_cancel_timer(self) -> None:
        """Count no further time, such as that of fixtures under ``func_only``."""
        self._timer_stopped = SystemHost().boot_time()

    def pytest_runtest_logfinish(self) -> None:
        """Forget that limit."""
        self._timeout = None

    def pytest_assertrepr_compare(self, left: object, right: object) -> None:
        """Pass the sides of a failed comparison to the current trial."""
        if self._running is not None:
            self._running.note_comparison(left, right)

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
        if _WARNING in dict(report.user_properties) and report.when == "setup" and not self._is_worker:
            # Unlike `warnings.warn`, this is counted in pytest's last line whatever the filters are, and fails nothing.
            text = pytest.PytestWarning('an exploration may have found a bug: read its lines after "explored"')
            file, line, _ = report.location
            warning = warnings.WarningMessage(text, type(text), file, (line or 0) + 1)
            facts = {"warning_message": warning, "when": "runtest", "nodeid": report.nodeid, "location": None}
            self._config.hook.pytest_warning_recorded.call_historic(kwargs=facts)
        if (reason := dict(report.user_properties).get(_LEFT_OUT)) and report.when == "setup":
            self._summaries.append(f"not explored {report.nodeid}: {reason}")
        if summary is not None and report.when == "call" and (not report.skipped or hasattr(report, "wasxfail")):
            self._lacks_verdict = False
        if HAS_BROKEN in dict(report.user_properties):  # an extra trial must not change the exit status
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


@contextlib.contextmanager
def _collecting_between_runs(run_test: RunTest) -> Iterator[RunTest]:
    """Yield ``run_test`` with a collection of garbage before each run, in place of Python's own collections.

    Python would collect right after a run, while the search still holds its cluster. That cluster would then be
    searched in each generation, and its size would soon start a collection of the whole process.
    """
    runs = itertools.count(1)

    def collect_and_run(run: TrialRun) -> Sequence[BaseException]:
        if gc.isenabled():
            _collect_garbage(generation=1 if next(runs) % _RUNS_PER_FULL_COLLECTION else 2)
        return run_test(run)

    thresholds = gc.get_threshold()
    gc.set_threshold(0)
    try:
        yield collect_and_run
    finally:
        gc.set_threshold(*thresholds)


def _collect_garbage(generation: int = 2) -> None:
    """Free what the trials have left. pytest would report a file that a fault left open as an error of a later test."""
    with warnings.catch_warnings(action="ignore"):
        gc.collect(generation)
