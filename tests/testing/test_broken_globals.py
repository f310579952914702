"""A global that an extra trial breaks decides the result of no later test."""

import pytest

from swimring.testing.pytest_plugin import explorer  # noqa: F401 - pytester would import it anew for each run

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]

SHOP = """
import os, pytest, trio
from swimring import Request, Service

app = Service("shop")
is_closed = []
runs = []

@pytest.fixture(scope="session", autouse=True)
def exclusive():
    os.mkdir("taken")
    yield
    os.rmdir("taken")

@app.on("spoil", idempotent=True)
async def spoil(request: Request, ended: int) -> bool:
    try:
        await trio.sleep(0.01)
    except trio.Cancelled:
        if ended == len(runs):  # a killed node unwinds after its test
            is_closed.append(True)
        raise
    return not is_closed

async def test_spoil(cluster):
    assert not is_closed
    assert await (await cluster.start(1, app))[0].node.call(spoil, "a", len(runs))
    runs.append(1)
"""
SOUND = """
test_spoil_again = test_spoil

def test_plain(record_property):
    record_property("no JSON", object())
    assert not is_closed
"""
WRONG = """
def test_own_bug():
    assert not is_closed
    assert "tea" == "coffee"

@pytest.mark.parametrize("process", [os.getpid()])
def test_unknown_to_a_new_process(process):
    assert not is_closed
"""


@pytest.fixture
def explore(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def explore(later_tests, *more):
        pytester.makepyfile(test_it=SHOP + later_tests)
        options = "-pswimring.testing.plugin", "-Werror", "-rs", "--swimring-explore", "--swimring-explore-faults=2"
        return pytester.runpytest_inprocess(*options, *more)

    return explore


def test_sound_tests_stay_green_and_are_still_explored(explore, pytester):
    done = explore(SOUND)
    done.assert_outcomes(passed=1, skipped=2)
    assert done.ret == 0
    assert str(done.stdout).count("warns with a caller that gives up") == 2
    assert not (pytester.path / "taken").exists()


def test_a_replacement_keeps_the_name_of_its_worker_and_takes_paths_after_two_dashes(explore):
    later = "def test_name(worker_id):\n    assert (is_closed, worker_id) == ([], 'gw0')"
    done = explore(later, "-pxdist.plugin", "-n1", "-Wignore::pytest.PytestAssertRewriteWarning", "--", "test_it.py")
    done.assert_outcomes(passed=1, skipped=1)


def test_a_bug_still_fails_and_a_test_that_cannot_move_names_the_broken_global(explore):
    done = explore(WRONG)
    done.assert_outcomes(failed=2, skipped=1)
    moved, _, stayed = str(done.stdout).partition("_ test_unknown_to_a_new_process")
    assert "assert 'tea' == 'coffee'" in moved
    assert "has broken a global" not in moved
    assert "an extra trial of test_it.py::test_spoil has broken a global" in stayed
    assert "was not collected a second time" in stayed
