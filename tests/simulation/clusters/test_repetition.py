"""A seed repeats everything: every delivery, every write, every answer and every dice, in every process and folder.

The order of a set of strings differs from process to process, so no set may decide what a node does next. No message
may contain the path of a file, because its length differs.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from swimring.testing import run_simulation
from tests.support.recipes import recipe_scenario
from tests.support.simulation import random_scenario

if TYPE_CHECKING:
    from types import ModuleType

_PROGRAM = """
import importlib, sys
from swimring.testing import run_simulation
scenario, seed = importlib.import_module(sys.argv[1]).scenario, int(sys.argv[2])
print(run_simulation(scenario, seed, seed=seed))
"""


def in_another_process(module: ModuleType, seed: int, place: Path) -> str:
    """Run the scenario in a process whose hashes and paths differ from those of this one."""
    source = place / "source code that lies elsewhere"
    source.symlink_to(Path(__file__).parents[3])
    finished = subprocess.run(
        [sys.executable, "-c", _PROGRAM, module.__name__, str(seed)],
        check=True,
        capture_output=True,
        text=True,
        cwd=place,
        env={**os.environ, "PYTHONHASHSEED": f"{seed + 1}", "PYTHONPATH": str(source)},
    )
    return finished.stdout.strip()


@pytest.mark.costly
@pytest.mark.parametrize("module", [random_scenario, recipe_scenario], ids=["all faults", "recipes"])
def test_a_seed_repeats_all_deliveries_disks_clocks_and_load_in_every_process(
    module: ModuleType, seed: int, tmp_path: Path
) -> None:
    here = run_simulation(module.scenario, seed, seed=seed)
    assert in_another_process(module, seed, tmp_path) == here
