"""The part of the pytest plugin that reports what a green run would hide: skipped tests, and errors in the log.

A test that was written for a simulation can also run on real processes. If it needs what only a simulation has,
swimring skips it there. A green run in which all tests were skipped would look like proof. So the summary counts the
skips by their reason, and a run with ``--swimring-real-faults`` fails if it has only skipped.

A node restarts a task that crashes, and retries a reminder or a step, so a failed ``assert`` there reaches no test. And
pytest hides the log of a test that passes. Such an error cannot fail the test, which may crash a task on purpose.
"""

from __future__ import annotations

import logging
import traceback
from collections import Counter
from typing import TYPE_CHECKING, Final

import pytest

from swimring.errors import CallError

from .clusters.skips import is_our_skip

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

HIDDEN_ERRORS: Final = "swimring_hidden_errors"
"""The attribute of pytest's reports that has the lines. Only reports reach the main process of xdist or of a sweep."""
_MOST_LINES: Final = 3
"""Lines for one test."""
_LINES: Final = pytest.StashKey[dict[object, str]]()
_LOGGERS: Final = logging.getLogger("swimring.node"), logging.getLogger("swimring.recipes")


class SkipSummary:
    """Counts the skipped tests.

    It notes its facts as attributes of pytest's reports, because under xdist only those reach the main process.
    """

    def __init__(self, has_cluster: Callable[[pytest.Item], bool]) -> None:
        """``has_cluster`` returns whether a test takes the fixture `cluster`."""
        self._has_cluster = has_cluster
        self._reasons = Counter[str]()
        self._has_passed = False

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Note in the report whether the test has run on a cluster, and why swimring has skipped it."""
        report = yield
        if call.excinfo is not None and is_our_skip(call.excinfo.value):
            vars(report)["swimring_skipped"] = str(call.excinfo.value)
        elif call.when == "call" and self._has_cluster(item):
            vars(report)["swimring_ran"] = True
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count a report."""
        if reason := getattr(report, "swimring_skipped", ""):
            self._reasons[reason] += 1
        if report.passed and hasattr(report, "swimring_ran"):
            self._has_passed = True

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Do not let a run succeed that was asked for real faults, and has met none."""
        if session.exitstatus == pytest.ExitCode.OK and self._is_void(session.config):
            session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the number of skipped tests for each reason."""
        for reason, count in sorted(self._reasons.items()):
            terminalreporter.write_line(f"swimring skipped {count} test{'s' * (count > 1)}: {reason}", yellow=True)
        if self._is_void(terminalreporter.config):
            terminalreporter.write_line("no test with `cluster` has passed on processes", red=True)

    def _is_void(self, config: pytest.Config) -> bool:
        """Return whether real faults were asked for, and tests were skipped while none passed."""
        # Only a worker of xdist has `workerinput`. It sees a part of the tests, so the main process decides.
        is_asked = config.getoption("swimring_real_faults") and not hasattr(config, "workerinput")
        return bool(is_asked and self._reasons and not self._has_passed)


class HiddenErrors:
    """Collects the crashes of tasks and the failed assertions, from all runs of each test that passes."""

    def __init__(self) -> None:
        self._lines: list[str] = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        """Watch the log while the test runs, and keep the first error of each class and kind of line."""
        from swimring._internal.nested_errors import leaves_of  # noqa: PLC0415 - imported when a test needs it

        lines = item.stash.setdefault(_LINES, {})

        def note(record: logging.LogRecord) -> bool:
            is_crash = getattr(record, "event", "") == "duty.crashed"
            for error in leaves_of(record.exc_info[1] if record.exc_info else None):
                # A fault of the test explains a failed call.
                if isinstance(error, AssertionError) or (is_crash and not isinstance(error, CallError)):
                    text = traceback.format_exception_only(error)[0].splitlines()[0]
                    lines.setdefault((record.msg, type(error).__name__), f"{record.getMessage()}: {text:.300}")
            return True

        for logger in _LOGGERS:
            logger.addFilter(note)
        try:
            return (yield)
        finally:
            for logger in _LOGGERS:
                logger.removeFilter(note)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Note the lines in the report."""
        report = yield
        if lines := item.stash.get(_LINES, None):
            vars(report)[HIDDEN_ERRORS] = list(lines.values())
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Keep the lines of a test whose log pytest does not show."""
        if report.when == "call" and not report.failed:
            self._lines += [f"{report.nodeid}: {line}" for line in getattr(report, HIDDEN_ERRORS, [])[:_MOST_LINES]]

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the lines."""
        for line in self._lines:
            terminalreporter.write_line(line, yellow=True)
