"""Run every check of the project: `nox -s release_check`, or some parts, as in `nox -s release_check -- simulations`.

Set the version and commit first. `. .ci/install release` installs the servers and the Pythons.

The part `ci` is a run of `.ci/run` in this checkout, in which each step but `--has-passed` has passed. The other parts
add what that leaves out. No step or test that has passed runs again, so a second run goes on where the first has ended.

After a change of the package, `ci` has to pass again. The other parts stay valid: repeat those that concern the change,
as in `--again servers postgres`. At the end `checked_release.txt` gets the version, where CI looks for it, and the
commits on which each part has passed.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import argparse
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from swimring import __version__
from tests.support.databases.postgres_server import find_pooler, find_programs
from tests.support.suite.passed_tests import RECORD, SKIP, append_results, read_results
from tests.support.suite.tiers import ROOT

if TYPE_CHECKING:
    from collections.abc import Callable

CHECKED = ROOT / "tests" / "checked_release.txt"
_FOLDERS = {
    "simulations": "tests/simulation",
    "processes": "tests/integration tests/house",
    "servers": "tests/compatibility tests/contracts tests/storage",
}
_SUITE = _FOLDERS | {"packages": " ".join(f"--ignore={path}" for path in " ".join(_FOLDERS.values()).split())}
_INTERPRETER = "tests/codec tests/internal tests/ownership tests/recipes tests/service tests/testing"
"""The tests of what looks into the interpreter: annotations, frames, counts of references."""

CI = ".ci/run"
FULL_SIZE = "tests -- --full-size --seeds 1 -k 'not mongodb'"
"""Its tests have the same ids at their small size, so no record applies. The session `mongodb` has the others."""
PARTS = {
    "ci": [CI],
    "static": ["deploy"],
    **{name: [f"tests -- -m release {paths}"] for name, paths in _SUITE.items()},
    "postgres": ["newest_postgres", "old_libpq"],
    "last-release": ["last_release -- --seeds 1"],
    "coverage": ["coverage"],
    "pythons": [
        *(f"matrix({version}) -- -m 'not slow' {_INTERPRETER}" for version in ("3.12", "3.13", "3.14")),
        "matrix(3.15) -- -m 'not slow'",
    ],
    "dependencies": ["lowest", "newest", "libraries", "dashboard"],
    "planted": ["planted"],
    "laptops": ["laptops"],
    "sweeps": [
        FULL_SIZE,
        *(f"simulate -- {name} --seeds 1" for name in ("sweep", "claims", "ledger", "twins", "leavers")),
        "chaos -- --swimring-seeds 2",
        "chaos -- sweep --seeds 1",
        "chaos -- rolling --quick",
        "fuzz -- --examples 20",
        "mongodb -- --seeds 3 -k '(mongodb and (histories or seed)) or test_shards'",
        "bench -- state.million_keys --keys 40000 --called 1000",
        "bench -- bad_day --nodes 50 --seed 1",
        "mutants -- recovery",
    ],
    "costs": ["bench -- ordinary_costs"],
    "package": ["release", "bench -- start_costs"],
}
"""The steps of each part, as the arguments of `nox -s`."""
_SAME_ENVIRONMENT = {"simulate": "tests", "chaos": "tests", "coverage": "matrix(3.15)"}
"""Sessions with the Python and the packages of another one. A test that has passed in either has passed in both."""
_WITH_OTHER_CONDITIONS = ("mutants", "fuzz", "laptops")
"""Sessions that run a test several times, or with changed code. They keep no record of tests."""


class Progress:
    """The steps and tests that have passed in the check of one version, each with its commit."""

    def __init__(self, root: Path, version: str) -> None:
        self._root = root
        self.folder = root / ".nox" / "progress" / version
        self.folder.mkdir(parents=True, exist_ok=True)
        self._steps = self.folder / "steps.txt"
        self._steps.touch()
        self.commit = self._git("rev-parse", "--short=8", "HEAD")

    def _git(self, *arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=self._root, text=True).strip()

    def is_checked_out(self, commit: str) -> bool:
        """Return whether the files are those of ``commit``, except for the check's own result."""
        return not self.all_changed_since(commit) and not self._git("ls-files", "--others", "--exclude-standard")

    def all_changed_since(self, commit: str) -> list[str]:
        """Return the files that differ from ``commit``, also tests, examples and pages."""
        return self._git("diff", "--name-only", commit, "--", ".", f":!tests/{CHECKED.name}").splitlines()

    def changed_since(self, commit: str) -> list[str]:
        """Return the files of the package that differ from ``commit``."""
        return self._git("diff", "--name-only", commit, "--", "swimring", "pyproject.toml").splitlines()

    def commit_of(self, step: str) -> str | None:
        """Return the commit on which ``step`` has passed; None if it has yet to pass."""
        commit = self._commits_of_steps().get(step)
        if not commit or (step == CI and self.changed_since(commit)):
            return None
        return commit

    def _commits_of_steps(self) -> dict[str, str]:
        """Return the last commit of each step. It is empty for a step that has to be repeated."""
        return dict(line.split("\t") for line in self._steps.read_text().splitlines())

    def note_passed(self, step: str) -> None:
        self._append(step, self.commit)

    def forget(self, step: str) -> None:
        self._append(step, "")

    def _append(self, step: str, commit: str) -> None:
        with self._steps.open("a") as steps:
            print(step, commit, sep="\t", file=steps)

    def record_of(self, session: str) -> Path:
        """Return the file for the tests that ``session`` runs on this commit."""
        folder = self.folder / _SAME_ENVIRONMENT.get(session, session)
        folder.mkdir(exist_ok=True)
        return folder / f"{self.commit}.jsonl"

    def variables_for(self, step: str) -> dict[str, str]:
        """Return the variables by which ``step`` records its tests, and skips those that this package has passed."""
        session = step.partition(" -- ")[0]
        if session in _WITH_OTHER_CONDITIONS or step == FULL_SIZE:
            return {}
        record = self.record_of(session)
        if session == "coverage":  # it measures only the tests that it runs
            return {RECORD: str(record)}
        # The reason for `--again` may lie outside the package, as in an example or a fixture.
        is_repeated = self._commits_of_steps().get(step) == ""
        changed_since = self.all_changed_since if is_repeated else self.changed_since
        valid = [str(file) for file in record.parent.glob("*.jsonl") if not changed_since(file.stem)]
        return {RECORD: str(record), SKIP: os.pathsep.join(valid)}

    def add_run_of_ci(self, records: Path) -> None:
        """Take over the ``records`` of a run that has passed, which are in a folder with the name of its commit."""
        has_begun_with_changes = (records / "uncommitted").exists()
        if has_begun_with_changes or not self.is_checked_out(records.name):
            print("This run does not count for the release check: the files differ from its commit.")
            return
        for file in records.glob("*.jsonl"):
            append_results(self.record_of(file.stem), read_results([file]))
        self.note_passed(CI)


def missing_programs() -> list[str]:
    """Return the programs without which tests are skipped, so that their step would pass."""
    found = {"postgres": find_programs(), "pgbouncer": find_pooler()}
    for name in ("mongod", "mongos", "nginx", "promtool", "chromium", "sqlite3", "dig", "curl"):
        found[name] = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    return [name for name, place in found.items() if place is None]


def run_step(step: str, progress: Progress) -> bool:
    if step == CI:
        subprocess.call(["bash", CI], cwd=ROOT)  # it fails at --has-passed, and notes itself if the rest has passed
        return progress.commit_of(CI) is not None
    session, _, rest = step.partition(" -- ")
    arguments = shlex.split(rest)
    if session == "last_release":
        arguments.append(f"--passed={progress.record_of('tests').parent}")
    options = "--default-venv-backend", "uv", "--reuse-existing-virtualenvs"
    command = [sys.executable, "-m", "nox", *options, "-s", session, "--", *arguments]
    variables = progress.variables_for(step) | {"UV_VENV_SEED": "1"}  # some tests need pip
    return subprocess.call(command, cwd=ROOT, env=os.environ | variables) == 0


def run_parts(names: list[str], progress: Progress, run: Callable[[str], bool]) -> list[str]:
    """Run the steps of these parts that have not passed; return all parts that have yet to pass."""
    for name in names:
        for step in PARTS[name]:
            if progress.commit_of(step) is None and run(step):
                if not progress.is_checked_out(progress.commit):
                    sys.exit(f"files have changed during `{step}`: commit them, and run the check again")
                progress.note_passed(step)
    return [name for name, steps in PARTS.items() if not all(map(progress.commit_of, steps))]


def commits_of_parts(progress: Progress) -> dict[str, list[str]]:
    return {name: list(dict.fromkeys(map(progress.commit_of, steps))) for name, steps in PARTS.items()}


def report_doubts(progress: Progress) -> None:
    """Print the tests that needed a second try, and the changes that some part has not seen."""
    for record in sorted(progress.folder.glob("*/*.jsonl")):
        if record.parent.name != "last_release":  # it expects some failures, and explains them itself
            for test in sorted({result.test for result in read_results([record]) if not result.has_passed}):
                print(f"In `{record.parent.name}`, {test} has failed on {record.stem}. Find out why.")
    for name, commits in commits_of_parts(progress).items():
        if changed := sorted({file for commit in commits for file in progress.all_changed_since(commit)}):
            print(f"Run `--again {name}` if one of these later changes concerns it:", *changed)


def is_unchecked_release(version: str, checked: str) -> bool:
    """Return whether ``version`` is a release other than the one that was checked. 0.9.0.dev0 is no release."""
    return ".dev" not in version and version != checked


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=", ".join(PARTS))
    parser.add_argument("--has-passed", action="store_true", help="only fail if this release has not passed the check")
    parser.add_argument("--again", action="store_true", help="repeat these parts, although they have passed")
    parser.add_argument("--add-ci", type=Path, help="for .ci/run: only note that it has passed, with these records")
    options = parser.parse_args()
    if options.has_passed:
        if is_unchecked_release(__version__, CHECKED.read_text().split()[0]):
            sys.exit(f"The release check has not passed for {__version__}: run nox -s release_check")
        return
    progress = Progress(ROOT, __version__)
    if options.add_ci:
        progress.add_run_of_ci(options.add_ci)
        return
    names = options.parts
    if unknown := set(names) - PARTS.keys():
        parser.error(f"there is no part {min(unknown)}. The parts are: {', '.join(PARTS)}")
    if missing := missing_programs():
        sys.exit(f"the release check needs {', '.join(missing)}: run `. .ci/install release`")
    if not progress.is_checked_out(progress.commit):
        sys.exit("commit your changes first: the check records the commit on which each part passes")
    if options.again:
        for name in names:
            for step in PARTS[name]:
                progress.forget(step)
    left = run_parts(names, progress, lambda step: run_step(step, progress))
    if left:
        print("These parts have yet to pass:", *left)
        sys.exit(any(name in left for name in names))
    report_doubts(progress)
    rows = [f"{name}: {' '.join(commits)}" for name, commits in commits_of_parts(progress).items()]
    CHECKED.write_text("\n".join([__version__, *rows, ""]))
    print(f"The release check has passed for {__version__}. Commit tests/{CHECKED.name}.")


if __name__ == "__main__":
    main()
