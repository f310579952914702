"""Count how many one-line bugs against the guarantees the quick tests catch: mutation testing with a fixed list.

    python -m benchmarks.guarantee_bugs                                      all bugs, each against all quick tests
    python -m benchmarks.guarantee_bugs --bug no-undo -- tests/ownership     one bug, with arguments for pytest

Each bug of guarantee_bugs.toml is planted alone, in a copy of the checkout. The status is 1 if a bug survives.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).parents[1]
BUGS: dict[str, dict[str, str]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())

# A test that plants a bug itself fails after any change of its line, which says nothing about behaviour.
QUICK_TESTS = ("-m", "not slow", "-k", "not planted")
NEVER_HANGING = "--timeout=120"  # a bug can leave a test waiting for ever, which counts as a failure


@contextmanager
def planted(checkout: Path, name: str) -> Iterator[None]:
    """Let ``checkout`` have the bug ``name`` during the block."""
    bug = BUGS[name]
    path = checkout / "swimring" / bug["file"]
    source = path.read_text()
    if source.count(bug["right"]) != 1:
        sys.exit(f"{bug['file']} has changed: write the bug {name} anew")
    path.write_text(source.replace(bug["right"], bug["wrong"]))
    try:
        yield
    finally:
        path.write_text(source)


def first_failure(checkout: Path, arguments: list[str]) -> str | None:
    """Run the quick tests of ``checkout``; return the first that fails, or None if all pass."""
    command = [sys.executable, "-m", "pytest", "-xq", "-rfE", "--tb=no", NEVER_HANGING, *QUICK_TESTS, *arguments]
    environment = os.environ | {"PYTHONPATH": str(checkout)}  # also for the processes that tests start
    run = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    if run.returncode == pytest.ExitCode.OK:
        return None
    failed = re.search(r"(?m)^(?:FAILED|ERROR) (\S+::\w+)", run.stdout)
    if failed is None:
        sys.exit(f"pytest could not run the tests:\n{run.stdout}{run.stderr}")
    return failed[1]


def main() -> None:
    """Print the test that catches each bug, and the count."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bug", action="append", choices=BUGS, metavar="NAME", help="plant only this bug; repeatable")
    parser.add_argument("pytest", nargs="*", default=["-n", "auto", "--dist", "loadgroup"], help="arguments for pytest")
    options = parser.parse_args()
    names = options.bug or list(BUGS)
    caught = 0
    with tempfile.TemporaryDirectory() as folder:
        checkout = Path(folder) / "checkout"
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".git", ".nox", ".venv", ".*_cache", "*.pyc"))
        if test := first_failure(checkout, options.pytest):
            sys.exit(f"{test} fails without a bug")
        for name in names:
            with planted(checkout, name):
                test = first_failure(checkout, options.pytest)
            if test is None:
                print(f"{name:30} SURVIVES against: {BUGS[name]['guarantee']}", flush=True)
            else:
                caught += 1
                print(f"{name:30} {test}", flush=True)
    print(f"{caught} of {len(names)} bugs are caught")
    sys.exit(caught < len(names))


if __name__ == "__main__":
    main()
