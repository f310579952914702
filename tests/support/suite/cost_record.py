"""The record of what each test function costs, `tests/costs.txt`, and the plugin of pytest that renews it.

A cost is processor time, with fixtures and with the child processes that have ended during the test. The first line of
the file names the last version that has passed the release check. Each file of tests follows with its functions:

    tests/ring/test_hashring.py
        test_a_key_has_one_owner 3 0.012 - 9f2c01aa        cases, seconds of a case, P for processes, digest
"""

from __future__ import annotations

import ast
import os
import time
import zlib
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[3]
RECORD = ROOT / "tests" / "costs.txt"
_SERVER_FIXTURES = {"postgres", "mongodb"}


class Function(NamedTuple):
    """A test function, or a class of them. Its *cases* are its sets of parameters."""

    file: str
    name: str

    @classmethod
    def of(cls, item: pytest.Item) -> Function:
        file, name, *_ = item.nodeid.partition("[")[0].partition("@")[0].split("::")  # xdist appends "@group"
        return cls(file, name)


class Cost(NamedTuple):
    cases: int
    seconds: float
    """The mean of the cases."""
    has_processes: bool
    digest: str
    """Of the function's source when it was measured."""


@dataclass
class Record:
    version: str
    costs: dict[Function, Cost]

    @classmethod
    def read(cls, path: Path = RECORD) -> Record:
        heading, *lines = path.read_text(encoding="utf-8").splitlines()
        costs = {}
        file = ""
        for line in lines:
            if line.startswith(" "):
                name, cases, seconds, kind, digest = line.split()
                costs[Function(file, name)] = Cost(int(cases), float(seconds), kind == "P", digest)
            else:
                file = line
        return cls(heading.split()[-1], costs)

    def write(self, path: Path = RECORD) -> None:
        lines = [f"The release check has passed for {self.version}"]
        for file, costs in sorted(by_file(self.costs).items()):
            lines.append(file)
            for function, cost in sorted(costs.items()):
                kind = "P" if cost.has_processes else "-"
                lines.append(f"    {function.name} {cost.cases} {cost.seconds:.3f} {kind} {cost.digest}")
        path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def by_file(costs: dict[Function, Cost]) -> dict[str, dict[Function, Cost]]:
    files = defaultdict(dict)
    for function, cost in costs.items():
        files[function.file][function] = cost
    return files


def current_digests(root: Path = ROOT) -> dict[Function, str]:
    """Return each test function of the checkout with a digest of its source and decorators. Nothing is imported."""
    digests = {}
    for path in [*root.glob("tests/**/test_*.py"), *root.glob("benchmarks/chaos/test_*.py")]:
        source = path.read_text(encoding="utf-8")
        lines = source.split("\n")
        for node in ast.parse(source).body:
            name = ast.unparse(node.targets[0]) if isinstance(node, ast.Assign) else getattr(node, "name", "")
            if name.startswith(("test_", "Test")):
                first = min(part.lineno for part in [node, *getattr(node, "decorator_list", ())])
                text = "\n".join(lines[first - 1 : node.end_lineno])
                digests[Function(path.relative_to(root).as_posix(), name)] = f"{zlib.crc32(text.encode()):08x}"
    return digests


class CostRecorder:
    """Measures each case in the process that runs it. The main process gets the figures with the reports.

    It records only functions of which all cases have run and none has failed: a new digest tells CI that one is enough.
    """

    def __init__(self) -> None:
        self._cases = Counter()
        self._began = 0.0, 0.0
        self._failed = set()
        self._skipped = set()
        self._measured = defaultdict(list)

    def pytest_itemcollected(self, item):
        self._cases[Function.of(item)] += 1

    def pytest_runtest_logstart(self):
        self._began = _used_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        own, children = (now - before for now, before in zip(_used_seconds(), self._began, strict=True))
        has_processes = children > 0 or _shares_processes(item)
        function = Function.of(item)
        report.cost = [*function, self._cases[function], own + children, has_processes]
        return report

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._failed.add(report.nodeid)
        elif report.skipped:
            self._skipped.add(Function(*report.cost[:2]))
        elif report.when == "teardown" and report.nodeid not in self._failed:
            file, name, *figures = report.cost
            self._measured[Function(file, name)].append(Cost(*figures, digest=""))

    def pytest_sessionfinish(self, session):
        if hasattr(session.config, "workerinput"):
            return
        path = session.config.rootpath / RECORD.relative_to(ROOT)
        record = Record.read(path)
        digests = current_digests(session.config.rootpath)
        record.costs = {function: cost for function, cost in record.costs.items() if function in digests}
        for function, cases in self._measured.items():
            if function in digests and len(cases) == cases[0].cases:
                seconds = sum(case.seconds for case in cases) / len(cases)
                has_processes = any(case.has_processes for case in cases)
                if function in self._skipped and function in record.costs:  # this machine may lack its server
                    seconds = max(seconds, record.costs[function].seconds)
                record.costs[function] = Cost(len(cases), seconds, has_processes, digests[function])
        record.write(path)


def _shares_processes(item: pytest.Item) -> bool:
    """Return whether the test may use processes that outlive it. conftest.py puts the tests of nodes into groups."""
    parameters = item.name.partition("[")[2]  # one of them may choose the fixture
    has_server = any(server in item.fixturenames or server in parameters for server in _SERVER_FIXTURES)
    return has_server or item.get_closest_marker("xdist_group") is not None


def _used_seconds() -> tuple[float, float]:
    """Return the processor time of this process, and that of its children that have ended."""
    times = os.times()
    return time.process_time(), times.children_user + times.children_system
