"""These tests drive real processes with other programs, such as Chromium. They run with ``--browser``."""

import pytest

from tests.support.system.fork_server import forking
from tests.support.web.webdriver import MISSING


@pytest.fixture(autouse=True, scope="session")
def _browser(pytestconfig):
    if not pytestconfig.getoption("browser"):
        pytest.skip("needs Chromium and other programs: nox -s dashboard")
    if MISSING:
        pytest.fail(f"no {' and no '.join(MISSING)}: apt install chromium chromium-driver")


@pytest.fixture(scope="module", autouse=True)
def forked_processes():
    with forking():
        yield
