"""The files of the previous release, from which a cluster rolls, and whose programs have to work."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.system.fork_server import forking

ROOT = Path(__file__).parents[2]
PREVIOUS, PREVIOUS_VERSION = "988f89d5c", "0.18.0"
"""The commit and the version of the previous release."""


def extract(commit: str, folder: Path, *paths: str) -> Path:
    """Extract ``paths`` of ``commit`` from the history of this checkout; skip the test if that is missing."""
    try:
        done = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, check=True)
    except FileNotFoundError, subprocess.CalledProcessError:
        pytest.skip(f"there is no git history that reaches the release {commit}")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], cwd=folder, input=done.stdout, check=True)
    return folder


@pytest.fixture(scope="module", autouse=True)
def forked_processes():
    """Only processes of today are forks. Those of a release get a new interpreter."""
    with forking():
        yield


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the package of the previous release."""
    return extract(PREVIOUS, tmp_path_factory.mktemp("previous"), "swimring")
