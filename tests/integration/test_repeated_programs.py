"""Programs on simulated hosts repeat in a process with other hashes and other certificates."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from swimring.testing import run_simulation
from tests.testing.test_programs import PROGRAMS, under_faults


def all_runs():
    return [f"{name}: {run_simulation(under_faults, name, seed=1)}" for name in PROGRAMS]


def test_each_program_has_the_same_answers_and_packets_in_another_process():
    program = f"from {__name__} import all_runs; print(*all_runs(), sep='\\n')"
    other = subprocess.run(
        [sys.executable, "-c", program],
        check=True, capture_output=True, text=True, timeout=120, cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": "35"},
    )  # fmt: skip
    assert other.stdout.splitlines() == all_runs()
