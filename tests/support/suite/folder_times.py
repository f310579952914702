"""The plugin that adds the wall time and processor time of each folder of tests to the file in ``$CI_TIMES``.

The wall time is the sum of all workers. A child process counts for the test that has waited for its end.
"""

import os
from collections import Counter
from pathlib import Path

import pytest


def _processor_time():
    return sum(os.times()[:4])


class FolderTimes:
    def __init__(self, file):
        self._file = Path(file)
        self._wall, self._processor = Counter(), Counter()
        self._counted = _processor_time()

    def pytest_collection_finish(self):
        self._counted = _processor_time()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        before, self._counted = self._counted, _processor_time()
        report.processor_time = self._counted - before  # with xdist, it travels to the main process
        return report

    def pytest_runtest_logreport(self, report):
        folder = Path(report.nodeid.partition("::")[0]).parent.as_posix()
        self._wall[folder] += report.duration
        self._processor[folder] += getattr(report, "processor_time", 0)  # the report of a crashed worker has none

    def pytest_sessionfinish(self, session):
        if not hasattr(session.config, "workerinput"):
            rows = [f"{self._wall[name]:6.0f} {self._processor[name]:9.0f}    {name}\n" for name in sorted(self._wall)]
            with self._file.open("a", encoding="utf-8") as file:
                file.writelines(rows)
