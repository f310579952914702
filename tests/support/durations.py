"""Which tests README's command leaves out. `nox -s durations` records a run, and writes `tests/slow_tests.txt`.

The quick tests are the cheapest ones that fit into `BUDGET` together. A new test is quick until the next recording,
unless it is marked ``slow``.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    import pytest

SLOW_TESTS = Path(__file__).parents[1] / "slow_tests.txt"
BUDGET = 220.0
"""Seconds of all quick tests. Two cores share them, and the installation and the collection come on top."""
SHARED_SETUP = 0.5
"""A setup that takes longer starts processes for its whole file. Whichever test runs first would pay for it."""
_OWNERSHIP = "tests/simulation/ownership/test_ownership.py"
_DURABLE = "tests/simulation/durable/test_durable_keys.py"
ALWAYS_QUICK = {
    "a crash": f"{_OWNERSHIP}::test_crashes_of_as_many_nodes_as_replicas_lose_no_acknowledged_count",
    "a partition": f"{_OWNERSHIP}::test_both_sides_of_a_partition_serve_and_the_later_fence_wins",
    "durable keys": f"{_DURABLE}::test_a_power_cut_loses_neither_states_nor_deletions",
}
_HEAD = "# Written by `nox -s durations`: seconds, and a file or a test that is marked slow.\n"


def function_of(node_id: str) -> str:
    """Return the id of a test without its parameters and its group."""
    return node_id.partition("[")[0].partition("@")[0]


def read_slow() -> set[str]:
    """Return the files and the test functions that are slow."""
    return {line.split()[1] for line in SLOW_TESTS.read_text().splitlines() if not line.startswith("#")}


class Recorder:
    """A plugin that appends a line to a file for each phase of each test."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        with self._file.open("a") as lines:
            lines.write(f"{report.duration:.4f} {report.when} {function_of(report.nodeid)}\n")


def choose_slow(lines: Iterable[str], *, budget: float = BUDGET) -> dict[str, float]:
    """Return the slow files and test functions of a recording, with their seconds."""
    seconds, cases, slow = defaultdict(float), defaultdict(int), {}
    for line in lines:
        took, phase, test = line.split()
        seconds[test] += float(took)
        cases[test] += phase == "setup"
        if phase == "setup" and float(took) > SHARED_SETUP:
            slow[test.partition("::")[0]] = 0.0
    for test in ALWAYS_QUICK.values():
        budget -= seconds.pop(test, 0.0)
        slow.pop(test.partition("::")[0], None)
    for test in sorted(seconds, key=lambda test: seconds[test] / cases[test]):
        if (file := test.partition("::")[0]) in slow:
            slow[file] += seconds[test]
        elif (budget := budget - seconds[test]) < 0:
            slow[test] = seconds[test]
    return slow


if __name__ == "__main__":
    chosen = choose_slow(Path(sys.argv[1]).read_text().splitlines())
    SLOW_TESTS.write_text(_HEAD + "".join(f"{took:.1f} {name}\n" for name, took in sorted(chosen.items())))
