"""The part of the pytest plugin that prints the errors which simulated nodes have only logged.

A node restarts a task that crashes, and retries a reminder or a step, so a failed ``assert`` there reaches no test. And
pytest hides the log of a test that passes. Such an error cannot fail the test, which may crash a task on purpose.
"""

from __future__ import annotations

import logging
import traceback
from typing import TYPE_CHECKING, Final

import pytest

from swimring.errors import CallError

if TYPE_CHECKING:
    from collections.abc import Generator

ATTRIBUTE: Final = "swimring_hidden_errors"
"""The attribute of pytest's reports that has the lines. Only reports reach the main process of xdist or of a sweep."""
_MOST_LINES: Final = 3
"""Lines for one test."""
_LINES: Final = pytest.StashKey[dict[object, str]]()
_LOGGERS: Final = logging.getLogger("swimring.node"), logging.getLogger("swimring.recipes")


class HiddenErrors:
    """Collects the crashes of tasks and the failed assertions, from all runs of each test that passes."""

    def __init__(self) -> None:
        self._lines: list[str] = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        """Watch the log while the test runs, and keep the first error of each class and kind of line."""
        lines = item.stash.setdefault(_LINES, {})

        def note(record: logging.LogRecord) -> bool:
            is_crash = getattr(record, "event", "") == "duty.crashed"
            for error in _leaves(record.exc_info[1] if record.exc_info else None):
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
            vars(report)[ATTRIBUTE] = list(lines.values())
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Keep the lines of a test whose log pytest does not show."""
        if report.when == "call" and not report.failed:
            self._lines += [f"{report.nodeid}: {line}" for line in getattr(report, ATTRIBUTE, [])[:_MOST_LINES]]

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the lines."""
        for line in self._lines:
            terminalreporter.write_line(line, yellow=True)


def _leaves(error: BaseException | None) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in _leaves(member)]
    return [] if error is None else [error]
