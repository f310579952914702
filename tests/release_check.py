"""Run every check of the project: `nox -s release_check`, or some parts, as in `nox -s release_check -- simulations`.

Each part takes less than an hour on two cores. A step that has passed is not repeated until the package changes, nor
is a test that has passed in a long step. So a second run goes on where the first has failed or was interrupted. When
all have passed, the version is written into `checked_release.txt`, where CI looks for it. So set the version first.
`. .ci/install release` installs the servers and the Pythons.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import argparse
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from typing import TYPE_CHECKING

from swimring import __version__
from tests.support.databases.postgres_server import find_pooler, find_programs
from tests.support.suite.tiers import ROOT

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

CHECKED = ROOT / "tests" / "checked_release.txt"
_FOLDERS = {
    "simulations": "tests/simulation",
    "processes": "tests/integration tests/house",
    "servers": "tests/compatibility tests/contracts tests/storage",
}
_SUITE = _FOLDERS | {"packages": " ".join(f"--ignore={path}" for path in " ".join(_FOLDERS.values()).split())}
_INTERPRETER = "tests/codec tests/internal tests/ownership tests/recipes tests/service tests/testing"
"""The tests of what looks into the interpreter: annotations, frames, counts of references."""

PARTS = {
    "static": ["lint", "types", "docs", "deploy"],
    **{name: [f"tests -- {paths}"] for name, paths in _SUITE.items()},
    **{f"last-{name}": [f"last_release -- --seeds 1 {paths}"] for name, paths in _SUITE.items()},
    "pythons": [
        *(f"matrix({version}) -- -m 'not slow' {_INTERPRETER}" for version in ("3.12", "3.13", "3.14")),
        "matrix(3.15) -- -m 'not slow'",
    ],
    "dependencies": ["lowest", "newest", "libraries", "dashboard"],
    "planted": ["planted"],
    "coverage": ["coverage"],
    "laptops": ["laptops"],
    "sweeps": [
        *(f"simulate -- {name} --seeds 1" for name in ("sweep", "claims", "ledger", "twins", "leavers")),
        "chaos -- --swimring-seeds 2",
        "chaos -- sweep --seeds 1",
        "chaos -- rolling --quick",
        "fuzz -- --examples 20",
        "sanitize -- --minutes 1",
        "mongodb -- --seeds 3",
        "bench -- state.million_keys --keys 40000 --called 1000",
        "bench -- bad_day --nodes 50 --seed 1",
        "mutants -- recovery",
    ],
    "package": ["release", "bench -- start_costs"],
}
"""The steps of each part, as the arguments of `nox -s`."""
_LONG_SESSIONS = ("tests", "last_release", "lowest", "dashboard")
"""The sessions that resume test by test."""


def digest_of_package() -> str:
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "swimring", "pyproject.toml"]
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(listing, cwd=ROOT, text=True).splitlines()):
        if (ROOT / name).exists():
            digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()[:16]


def missing_programs() -> list[str]:
    """Return the programs without which tests are skipped, so that their step would pass."""
    found = {"postgres": find_programs(), "pgbouncer": find_pooler()}
    for name in ("mongod", "mongos", "nginx", "promtool", "chromium", "sqlite3", "dig", "curl"):
        found[name] = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    return [name for name, place in found.items() if place is None]


def run_nox(step: str, progress: Path) -> bool:
    session, _, rest = step.partition(" -- ")
    arguments = shlex.split(rest)
    if session in _LONG_SESSIONS:
        arguments += ["-p", "tests.support.suite.resuming", f"--passed={progress / session}.txt"]
    options = "--default-venv-backend", "uv", "--reuse-existing-virtualenvs"
    command = [sys.executable, "-m", "nox", *options, "-s", session, "--", *arguments]
    return subprocess.call(command, cwd=ROOT, env=os.environ | {"UV_VENV_SEED": "1"}) == 0  # some tests need pip


def run_parts(names: list[str], progress: Path, run: Callable[[str], bool]) -> list[str]:
    """Run the steps of these parts that the file ``progress`` lacks; return all parts that have yet to pass."""
    progress.touch()
    for name in names:
        for step in PARTS[name]:
            if step not in progress.read_text().splitlines() and run(step):
                with progress.open("a") as passed:
                    print(step, file=passed)
    passed = set(progress.read_text().splitlines())
    return [name for name, steps in PARTS.items() if not passed.issuperset(steps)]


def is_unchecked_release(version: str, checked: str) -> bool:
    """Return whether ``version`` is a release other than the one that was checked. 0.9.0.dev0 is no release."""
    return ".dev" not in version and version != checked


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=", ".join(PARTS))
    parser.add_argument("--has-passed", action="store_true", help="only fail if this release has not passed the check")
    options = parser.parse_args()
    if options.has_passed:
        if is_unchecked_release(__version__, CHECKED.read_text().strip()):
            sys.exit(f"The release check has not passed for {__version__}: run nox -s release_check")
        return
    names = options.parts
    if unknown := set(names) - PARTS.keys():
        parser.error(f"there is no part {min(unknown)}. The parts are: {', '.join(PARTS)}")
    if missing := missing_programs():
        sys.exit(f"the release check needs {', '.join(missing)}: run `. .ci/install release`")
    digest = digest_of_package()
    progress = ROOT / ".nox" / "progress" / digest
    progress.mkdir(parents=True, exist_ok=True)
    left = run_parts(names, progress / "steps.txt", lambda step: run_nox(step, progress))
    if digest_of_package() != digest:
        sys.exit("the package has changed during the check: run it again")
    if left:
        print("These parts have yet to pass:", *left)
        sys.exit(any(name in left for name in names))
    for file in sorted(progress.glob("*.txt")):
        if file.stem != "last_release":  # it expects some failures, and explains them itself
            for test in sorted(set(re.findall("(?m)^FAILED (.*)", file.read_text()))):
                print(f"In `{file.stem}`, {test} has failed before it passed. Find out why, unless you have mended it.")
    CHECKED.write_text(f"{__version__}\n")
    print(f"The release check has passed for {__version__}. Commit tests/{CHECKED.name}.")


if __name__ == "__main__":
    main()
