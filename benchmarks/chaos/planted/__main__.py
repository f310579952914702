"""Search for planted bugs: ``nox -s bench -- chaos.planted``.

The first table has the power of the search: the processor time in which an exploration, and a sweep, find each of 16
bugs. The run fails if both miss more than two bugs.

The second table has the reduction: eight more bugs are found from seed 0 on and reduced, and their reports are pasted.
The run fails if a bug needs more than 200 seeds, three steps or a minute of reduction, or if the pasted lines give
another result. In both parts, no mended program may fail.

The third table, which ``--only verdicts`` prints alone, is that of `verdict_table`.

The exploration takes a plain test, and the sweep one with ten calls a second under ``random_faults(30)``. Only the
sweep finds a crash between two calls, a stale cache, and a decision that is sent before it is logged.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from timeit import default_timer

from tests.support.suite.pytest_process import ENVIRONMENT, ROOT, run_pytest
from tests.support.suite.reduction_reports import Report

from . import verdict_table
from .power import BUGS
from .power.measure import measure

SEEDS, MOST_STEPS = 200, 3
PROGRAMS = (
    "lost_update",
    "two_lease_holders",
    "lost_write",
    "mistaken_reply",
    "stale_read",
    "lost_wake_up",
    "wrong_clock",
)


def try_bug(name: str, folder: Path, *, first_seed: int, mended_seeds: int) -> list[str]:
    """Print the row of one bug; return what is wrong."""
    if name == "carts":
        shutil.copytree(ROOT / "examples" / "carts", folder, dirs_exist_ok=True)
        file, planted, mended = folder / "test_random_faults.py", ["--naive"], []
    else:
        file = Path(shutil.copy(Path(__file__).with_name(f"{name}.py"), folder / f"test_{name}.py"))
        planted, mended = ["-k", "[planted]"], ["-k", "[mended]"]

    def run(seed: int, *options: str) -> tuple[int, str]:
        return run_pytest(folder, file.name, f"--swimring-seed={seed}", f"--basetemp={folder / 'tmp'}", *options)

    wrong = []
    status, output = run(first_seed, *mended, f"--swimring-seeds={mended_seeds}", "--swimring-no-shrink")
    if status:
        wrong.append(f"the mended form fails:\n{output}")
    _, output = run(first_seed, *planted, f"--swimring-seeds={SEEDS}", "--swimring-no-shrink")
    if not (found := re.search(r"seed (\d+); to see it again", output)):
        return [*wrong, f"not found within {SEEDS} seeds:\n{output}"]
    seed, began = int(found[1]), default_timer()
    _, output = run(seed, *planted)
    seconds, report = default_timer() - began, Report.read(output)
    print(f"{name:18} {seed - first_seed + 1:5} {report.steps:5} {seconds:7.1f}  {report.left}", flush=True)
    if report.steps > MOST_STEPS:  # the reduction stops by itself after a minute
        wrong.append(f"more than {MOST_STEPS} steps are left:\n{report.text}")
    file.write_text(report.paste(file.read_text()))
    _, output = run_pytest(folder, file.name, f"--basetemp={folder / 'tmp'}", *planted, "--swimring-no-shrink")
    if not report.is_repeated_by(output):
        wrong.append(f"the pasted lines give another result than\n{report.text}\n{output}")
    return wrong


def main() -> int:
    """Try the chosen bugs; return 1 if one misses a target."""
    parser = argparse.ArgumentParser(prog="nox -s bench -- chaos.planted", description=__doc__)
    names = [*BUGS, *PROGRAMS, "carts", "verdicts"]
    parser.add_argument("--only", choices=names, default=names, nargs="+", help="the bugs to try, by default all")
    parser.add_argument("--no-twins", action="store_true", help="leave out the mended programs of the first table")
    parser.add_argument("--first-seed", type=int, default=0, help="the seed at which the search begins")
    parser.add_argument("--mended-seeds", type=int, default=SEEDS, help="the number of seeds for each mended form")
    given = parser.parse_args()
    wrong = []
    if measured := [name for name in given.only if name in BUGS]:
        wrong += [f"WRONG: {text}" for text in measure(measured, with_twins=not given.no_twins)]
    if reduced := [name for name in given.only if name in {*PROGRAMS, "carts"}]:
        print(f"{'bug':18} seeds steps seconds  left")
    for name in reduced:
        with tempfile.TemporaryDirectory(prefix="swimring-bug-") as folder:
            found = try_bug(name, Path(folder), first_seed=given.first_seed, mended_seeds=given.mended_seeds)
        wrong += [f"WRONG: {name}: {text}" for text in found]
    if "verdicts" in given.only:
        command = [sys.executable, "-m", verdict_table.__name__]
        if subprocess.run(command, cwd=ROOT, env={**ENVIRONMENT, "PYTHONHASHSEED": "0"}, check=False).returncode:
            wrong.append("WRONG: the table of verdicts")
    print(*wrong or ["all targets are met"], sep="\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
