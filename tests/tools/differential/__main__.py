# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import difflib
import importlib
import logging
import os
import pkgutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.compatibility.conftest import PREVIOUS, ROOT, extract
from tests.tools import differential

SCENARIOS = [module.name for module in pkgutil.iter_modules(differential.__path__) if module.name != "__main__"]
SHOWN_LINES = 40


def print_outcomes(scenario: str, seeds: int, source: Path) -> None:
    package = importlib.import_module("swimring")
    assert Path(package.__file__).is_relative_to(source), package.__file__
    outcomes = importlib.import_module(f"tests.tools.differential.{scenario}").outcomes
    logging.getLogger("swimring").addHandler(logging.NullHandler())
    for seed in range(seeds):
        for line in outcomes(seed):
            print(seed, line)


def run_with(source: Path, scenario: str, seeds: int) -> list[str]:
    """Return the outcomes in a process that imports swimring from ``source``, and all else from this checkout."""
    command = [
        sys.executable,
        "-P",
        "-m",
        "tests.tools.differential",
        scenario,
        f"--seeds={seeds}",
        f"--print={source}",
    ]
    environment = os.environ | {"PYTHONPATH": f"{source}{os.pathsep}{ROOT}", "PYTHONHASHSEED": "0"}
    return subprocess.check_output(command, env=environment, text=True).splitlines()


def main() -> None:
    parser = argparse.ArgumentParser(description=differential.__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("scenario", choices=SCENARIOS)
    parser.add_argument("--against", default=PREVIOUS, metavar="COMMIT")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--print", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.print:
        print_outcomes(options.scenario, options.seeds, options.print)
        return

    commit = subprocess.check_output(["git", "rev-parse", "--short=8", options.against], cwd=ROOT, text=True).strip()
    with tempfile.TemporaryDirectory() as folder:
        old = run_with(extract(commit, Path(folder), "swimring"), options.scenario, options.seeds)
    new = run_with(ROOT, options.scenario, options.seeds)
    if differences := list(difflib.unified_diff(old, new, commit, "today", lineterm="", n=1)):
        sys.exit("\n".join(differences[:SHOWN_LINES]))
    print(f"{len(new)} outcomes in {options.seeds} seeds are equal to those of {commit}")


main()
