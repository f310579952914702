"""README's test command leaves out the slow tests, and still covers each package and the main promises."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.compatibility.conftest import RELEASES
from tests.support.suite.cost_record import ROOT, Record
from tests.support.suite.tiers import GUARANTEE_TESTS

pytestmark = pytest.mark.slow


def collect(*arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider", *arguments]
    return {line for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines() if "::" in line}


@pytest.fixture(scope="module")
def quick():
    return collect("-m", "not slow")


def test_the_quick_tests_have_each_package_real_processes_and_the_main_faults(quick):
    packages = {path.parent.name.removeprefix("_") for path in (ROOT / "swimring").glob("*/__init__.py")}
    assert {test.split("/")[1] for test in quick} >= packages | {"integration"}
    assert {test.partition("::")[2].partition("[")[0] for test in quick} >= {
        "test_crashes_of_as_many_nodes_as_replicas_lose_no_acknowledged_count",
        "test_both_sides_of_a_partition_serve_and_the_later_fence_wins",
        "test_a_power_cut_loses_neither_states_nor_deletions",
    }


def test_each_test_is_either_quick_or_slow():
    quick = collect("tests/gossip", "-m", "not slow")
    slow = collect("tests/gossip", "-m", "slow")
    assert quick
    assert slow == collect("tests/gossip") - quick


def test_each_guarantee_has_a_quick_test_unless_it_needs_a_server(quick):
    names = {test.partition("::")[2].partition("[")[0] for test in quick}
    with_processes = {function.name for function, cost in Record.read().costs.items() if cost.has_processes}
    rows = [set(re.findall(r"`(test_\w+)`", line)) for line in GUARANTEE_TESTS.read_text().splitlines()]
    assert [row for row in rows if row - with_processes and not row & names] == []


def test_ci_runs_the_roll_with_the_last_release():
    file = "tests/compatibility/test_rolled_recipes.py"
    assert any(RELEASES[-1] in test for test in collect(file, "--ci"))
