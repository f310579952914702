"""README's test command leaves out the slow tests, and still covers each package and the main promises."""

from __future__ import annotations

import subprocess
import sys

from tests.support.suite.slow_folders import SLOW_FOLDERS, TESTS

ROOT = TESTS.parent


def collect(*arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider", *arguments]
    return {line for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines() if "::" in line}


def test_the_quick_tests_have_each_package_real_processes_and_the_main_faults():
    quick = collect("-m", "not slow")
    packages = {path.parent.name.removeprefix("_") for path in (ROOT / "swimring").glob("*/__init__.py")}
    assert {test.split("/")[1] for test in quick} >= packages | {"integration"}
    assert {test.partition("::")[2].partition("[")[0] for test in quick} >= {
        "test_crashes_of_as_many_nodes_as_replicas_lose_no_acknowledged_count",
        "test_both_sides_of_a_partition_serve_and_the_later_fence_wins",
        "test_a_power_cut_loses_neither_states_nor_deletions",
    }


def test_each_test_of_a_slow_folder_is_either_quick_or_slow():
    quick = collect("tests/gossip", "-m", "not slow")
    slow = collect("tests/gossip", "-m", "slow")
    assert quick
    assert slow == collect("tests/gossip") - quick


def test_the_slow_folders_exist():
    assert {path.name for path in TESTS.iterdir()} >= SLOW_FOLDERS
