"""Each fault and each check of a green test has had an effect, or has its line in pytest's summary."""

import inspect
import re
import shutil
from pathlib import Path

import pytest

from swimring.testing import SimCluster, SimNode
from tests.support.suite import chaos_mistakes
from tests.support.suite.pytest_process import run_pytest

NEITHER_FAULT_NOR_CHECK = {
    "abort", "changed", "disagreements", "launch", "live", "owner_of", "owners_of", "run", "seeds_for", "start",
}  # fmt: skip
CHECKED_ELSEWHERE = {"proxy"}
"""A proxy that no node has used fails its test: see `test_real_faults.py`."""


def test_each_public_fault_and_check_has_a_case():
    members = {name for kind in (SimCluster, SimNode) for name, _ in inspect.getmembers(kind, inspect.isfunction)}
    public = {name for name in members if not name.startswith("_")}
    assert public - NEITHER_FAULT_NOR_CHECK - CHECKED_ELSEWHERE == chaos_mistakes.COVERED


@pytest.mark.slow
def test_a_fault_or_a_check_has_its_line_only_if_it_has_had_no_effect(tmp_path):
    shutil.copy(chaos_mistakes.__file__, tmp_path / "test_it.py")
    status, output = run_pytest(tmp_path, "-q", "-rp", "-W", "error", "-n", "1")  # the lines pass through xdist
    assert status == 0, output
    passed = re.findall(r"(?m)^PASSED (.*\[.*: (.*)\])$", output)
    assert len(passed) > 4 * len(chaos_mistakes.BLOCKS)
    wrong = []
    for test, expected in passed:
        lines = re.findall(rf"(?m)^{re.escape(test)}: (.*)", output)
        is_right = not lines if expected == chaos_mistakes.QUIET else len(lines) == 1 and expected in lines[0]
        if not is_right:
            wrong.append((test, lines))
    assert not wrong
    source = Path(chaos_mistakes.__file__).read_text().splitlines()
    [line] = re.findall(r"load_without_with: never began\]: test_it.py:(\d+): ", output)
    assert "cluster.load(" in source[int(line) - 1]


BY_SEED = """
import pytest, trio

async def test_effect_under_one_seed(cluster, swimring_seed):
    with cluster.partition(*await cluster.start(2)):
        await trio.sleep(2 * swimring_seed)

async def test_gap_under_one_seed(cluster, swimring_seed):
    if swimring_seed == 1:
        cluster.loss(0.5)
"""


@pytest.mark.slow
def test_a_sweep_lists_the_lines_that_have_had_no_effect_under_any_seed(tmp_path):
    (tmp_path / "test_it.py").write_text(BY_SEED)
    status, output = run_pytest(tmp_path, "-q", "--swimring-seeds", "2", "--swimring-processes", "2")
    assert status == 0, output
    assert re.findall(r"(?m)^test_it.py::(\w+): ", output) == ["test_gap_under_one_seed"]
    assert "no effect" not in output


@pytest.mark.slow
def test_the_summary_names_each_typed_option_without_an_effect(tmp_path):
    (tmp_path / "test_it.py").write_text("def test_plain(): pass")
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --swimring-picture=run.html")
    typed = ["--swimring-explore-faults=25", "--swimring-twice", "--swimring-processes=2"]
    status, output = run_pytest(tmp_path, "-q", *typed)
    assert status == 0, output
    assert "nothing was explored" in output
    assert re.findall(r"(?m)^(\S+) had no effect", output) == ["--swimring-processes", "--swimring-twice"]
