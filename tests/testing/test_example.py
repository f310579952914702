"""examples/carts: its tests pass on the repaired shop and find the bug of the naive one, under a few seeds here.

In examples/carts, `pytest --swimring-seeds 500` runs them under hundreds, and `--swimring-real` on processes.
"""

from __future__ import annotations

import re

import pytest

from tests.support.suite.pytest_process import ROOT, run_pytest

pytestmark = pytest.mark.slow


def run(*arguments: str) -> str:
    _, output = run_pytest(ROOT / "examples" / "carts", *arguments)
    return output


def test_the_repaired_shop_loses_nothing() -> None:
    status, output = run_pytest(ROOT / "examples" / "carts")
    assert (status, "skipped" in output) == (0, False), output


def test_the_naive_shop_loses_items_within_200_seeds_and_the_failure_says_under_which_and_what_was_done() -> None:
    out = run("test_carts.py", "--naive", "--swimring-seeds", "200", "--swimring-no-shrink")
    assert re.search(r"AssertionError: <Load: .* acknowledged.* lost>: \[", out)
    command = r"pytest 'test_carts.py::test_a_bad_minute_loses_nothing' --naive --swimring-seed (\d+)\n"
    found = re.search(command, out)
    assert found
    assert int(found[1]) < 200
    assert re.search(r"partition n1 n2 \| n3 n4 n5\n", out)
    assert "is not on loopback" not in out


def test_the_bug_shows_within_200_seeds_without_any_fault_when_a_node_joins() -> None:
    seeds = "--swimring-seed=4", "--swimring-seeds=196"  # from the first that is known to show it
    out = run("test_moves.py", "--naive", *seeds, "--swimring-no-shrink", "-k", "new_nodes")
    assert re.search(r"AssertionError: <Load: .* lost>: \[", out)
