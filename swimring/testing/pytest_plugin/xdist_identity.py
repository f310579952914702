"""A plugin that gives a replacement the fixtures of the worker of xdist that it replaces.

Tests name their databases and ports by these. To xdist, each replacement would be "master".
"""

import os

import pytest


@pytest.fixture(scope="session")
def worker_id() -> str:
    """Return the name of the replaced worker."""
    return os.environ["PYTEST_XDIST_WORKER"]


@pytest.fixture(scope="session")
def testrun_uid() -> str:
    """Return the id that all workers of the run share."""
    return os.environ["PYTEST_XDIST_TESTRUNUID"]
