"""Run the remaining tests of a session in a new process, once an extra trial has broken a global of this one.

    test_pay     an extra trial cancels a call, and a semaphore of the module loses its permit    warns
    test_refund  would wait for that permit for good, although it has no bug

An *extra trial* is one with a harsh fault, such as a cancelled call, whose failure only warns. It can leave a global of
the user's code damaged. Nothing can repair such a global, and no report shows whether the global or a bug has failed a
later test. So pytest starts again with the same arguments. That *replacement* runs each test on request, and returns
its reports.

A fork before each extra trial would lack the threads of fixtures, share their connections, and not work on Windows.

The test whose global broke warns and is skipped. There is no replacement under ``--pdb``. A replacement reports no
Python warnings, and lacks plugins passed to ``pytest.main``.
"""

import contextlib
import json
import os
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import pytest

from swimring.testing.pytest_plugin.pytest_workers import (
    WorkerEnded,
    read_report,
    receive_line,
    send_line,
    serve_lines,
    start_pytest,
)

from . import xdist_identity

HAS_BROKEN: Final = "swimring broken global"
"""The property of a test whose extra trial has broken a global."""


class ReplacementClient:
    """The plugin in the user's process, or in a worker of xdist. It has at most one replacement at a time."""

    def __init__(self) -> None:
        """Leave the tests to this process until one of them breaks a global."""
        self._broken_by = ""
        self._why_not_replaced = ""
        self._process: subprocess.Popen[str] | None = None
        self._cleanup = contextlib.ExitStack()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Give up the process in which a global was broken. That may be a replacement, too."""
        if HAS_BROKEN in dict(report.user_properties):
            self._broken_by = report.nodeid
            self._end_process()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
        """Run ``item`` in the replacement if one is needed. If none works, the remaining tests run here after all."""
        if item.config.getoption("usepdb", default=False) or item.config.getoption("trace", default=False):
            self._why_not_replaced = "the debugger needs this process"
        if not self._broken_by or self._why_not_replaced:
            return None
        if hasattr(item.ihook, "pytest_timeout_cancel_timer"):  # the replacement has its own timer for each run
            item.ihook.pytest_timeout_cancel_timer(item=item)
        try:
            reports = self._run(item, nextitem)
        except WorkerEnded as error:
            self._why_not_replaced = f"a new process has ended with this output:\n{error}"
            self._end_process()
            item.ihook.pytest_runtest_protocol(item=item, nextitem=nextitem)  # from the start, for a new timer
        else:
            log_reports(item, reports)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> None:
        """Name the broken global as a possible cause of a failure in this process."""
        if call.excinfo and self._broken_by:
            cause = f"an extra trial of {self._broken_by} has broken a global: see if this test fails alone, too"
            item.add_report_section(call.when, "exploration", f"{cause}\n{self._why_not_replaced}")

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self) -> None:
        """End the replacement first, since it would overwrite files such as that of ``--junitxml``."""
        self._end_process()

    def _run(self, item: pytest.Item, nextitem: pytest.Item | None) -> list[pytest.TestReport]:
        config = item.config
        if self._process is None:
            folder = self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="swimring-explore-"))
            # After ``--``, the added options would be paths.
            arguments = [str(argument) for argument in config.invocation_params.args if argument != "--"]
            arguments.append("--swimring-replacement")
            if config.pluginmanager.hasplugin("logging"):  # a log file of this run must not be emptied
                arguments.append("--log-file-mode=a")
            self._process = self._cleanup.enter_context(start_pytest(config, arguments, Path(folder)))
            self._cleanup.callback(self._process.kill)
            self._cleanup.callback(self._process.communicate)  # at the end of its input, it tears down its fixtures
        send_line(self._process, json.dumps([_name_of(item), _name_of(nextitem)]))
        return [read_report(config, data, nodeid=item.nodeid) for data in json.loads(receive_line(self._process))]

    def _end_process(self) -> None:
        self._process = None
        self._cleanup.close()


class ReplacementServer:
    """The plugin in the replacement."""

    def __init__(self, config: pytest.Config) -> None:
        """Begin without reports."""
        self._config = config
        self._reports: list[dict[str, Any]] = []
        # It replaces a worker of xdist, so tests have to get that worker's id, by which they name databases and ports.
        if "PYTEST_XDIST_TESTRUNUID" in os.environ:
            config.pluginmanager.register(xdist_identity)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Run the tests that the client requests."""
        items = {_name_of(item): item for item in session.items}

        def answer(request: str) -> str:
            name, next_name = json.loads(request)
            if name not in items:
                pytest.exit(f"{name} was not collected a second time")
            self._reports.clear()
            self._config.hook.pytest_runtest_protocol(item=items[name], nextitem=items.get(next_name))
            return json.dumps(self._reports, default=str)  # `record_property` takes any value

        serve_lines(self._config, answer)
        return True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Keep a report for the answer."""
        self._reports.append(self._config.hook.pytest_report_to_serializable(config=self._config, report=report))


def log_reports(item: pytest.Item, reports: Iterable[pytest.TestReport]) -> None:
    """Pass the ``reports`` of a run that has ended to pytest."""
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)


def _name_of(item: pytest.Item | None) -> str:
    """Return a name that is the same in both processes. The `nodeid` is not: xdist appends the test's group."""
    if item is None:
        return ""
    return "::".join(node.name for node in item.listchain())
