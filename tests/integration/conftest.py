from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support.system.fork_server import forking

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture(scope="module", autouse=True)
def forked_processes():
    with forking():
        yield


@pytest.fixture
def new_interpreters():
    """For tests of what a process does at its start, or shows under /proc."""
    with forking(enabled=False):
        yield


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A cluster name that no other test on this machine uses."""
    return f"run-{abs(hash(str(tmp_path))) % 10**8}"
