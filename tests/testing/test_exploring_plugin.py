"""``--swimring-explore`` and ``--swimring-fault``, as pytest shows them."""

import re
import shlex

import pytest

from swimring.testing.exploration import explorer
from tests.support.suite.planted_source import plant
from tests.support.suite.pytest_process import ROOT, run_pytest

pytest_plugins = ["pytester"]

TESTS = """
import pytest, trio

async def work(done):
    await trio.sleep(0.01)
    done.append(1)
    await trio.sleep_forever()

@pytest.fixture
async def done(cluster):
    done = []
    await cluster.run("a", work, done)
    await trio.sleep(1)
    return done

async def test_sound(done):
    assert done

async def test_buggy(done):
    assert done == [1]

async def test_broken(done):
    assert not done

async def test_members(cluster):
    [one] = await cluster.start(1)
    assert len(one.node.members) == 1

runs = []

async def test_globals(done):
    runs.append(1)
    assert runs == [1]

@pytest.fixture
def ledger():
    entries = []
    yield entries
    assert entries == [1]

async def test_audited(done, ledger):
    ledger += done

async def test_parts(done, subtests):
    with subtests.test("once"):
        assert done == [1]

def test_unit():
    pass
"""
PRODUCT = """\
import trio
from swimring import Request, Service

app = Service("shop")
charges = []

class ChargedTwice(Exception):
    pass

@app.on("order", idempotent=True)
async def order(request: Request) -> None:
    charges.append(request.key)
    await trio.sleep(0.01)

def audit():
    if len(charges) > 1:
        raise ChargedTwice
"""
TEST_OF_PRODUCT = """
import shop

async def test_order(cluster):
    shop.charges.clear()
    [one] = await cluster.start(1, shop.app)
    await one.node.call(shop.order, "a")
    shop.audit()
"""


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_it=TESTS)

    def run(tests, *options):
        done = pytester.runpytest_inprocess("-pswimring.testing.plugin", "-k", tests, *options)
        return done.ret, f"{done.stdout}\n{done.stderr}"

    return run


@pytest.mark.parametrize(
    ("tests", "status", "texts"),
    [
        ("sound", 0, ["1 passed", "explored test_it.py::test_sound: 4 of 4 faults survived"]),
        ("buggy", 1, ["fails with a crash at test_it.py:6", "assert [1, 1] == [1]", "picture: "]),
        ("audited", 1, ["fails with a crash at test_it.py:6", "assert [1, 1] == [1]", "the teardown of a fixture"]),
        pytest.param(
            "parts",
            1,
            ["fails with a crash at test_it.py:6", " 1 failed"],
            marks=pytest.mark.skipif(pytest.version_tuple < (9,), reason="subtests came with pytest 9"),
        ),
        ("broken", 1, ["1 failed", "it fails without a fault"]),
        ("members", 5, ["1 skipped", "when an extra member sends its calls"]),
        ("globals", 5, ["1 skipped", "reset the globals"]),
        ("unit", 5, ["1 passed", "no test with `cluster` has a verdict"]),
        ("sound or members", 0, ["1 passed, 1 skipped"]),
    ],
)
def test_a_run_succeeds_only_with_a_verdict(run, tests, status, texts):
    found, output = run(tests, "--swimring-explore")
    assert (found, [text for text in texts if text not in output]) == (status, []), output


def test_a_long_exploration_shows_its_progress_and_what_its_bound_has_left(run, monkeypatch):
    monkeypatch.setattr(explorer, "PROGRESS_INTERVAL", 0)
    _, output = run("sound", "--swimring-explore", "--swimring-explore-faults=3")
    assert "test_sound: 2 of 3 faults tried" in output
    assert "1 more were left" in output


def test_a_replay_passes_only_with_its_fault(run):
    assert run("sound", "--swimring-fault=crash at work+3 #1", "--swimring-twice")[0] == 0
    status, output = run("sound", "--swimring-fault=crash at work+3 #2")
    assert status == 1
    assert "does not reach the point of 'crash at work+3 #2'" in output


def test_a_planted_replay_that_passes_without_its_fault_is_noticed(run, monkeypatch):
    plant(monkeypatch, explorer.Explorer.check_pass, "and run.missed", "and False")
    with pytest.raises(AssertionError, match="0> == 1"):
        test_a_replay_passes_only_with_its_fault(run)


@pytest.mark.parametrize("option", ["--swimring-explore", "--swimring-fault=crash at work+3 #1"])
@pytest.mark.parametrize(
    "other",
    [
        "--swimring-seeds=2",
        "--swimring-real",
        "--swimring-real-faults",
        "--swimring-explore-faults=0",
        "--swimring-fault=x",
    ],
)
def test_sweeps_processes_and_wrong_values_are_refused(run, option, other):
    status, output = run("sound", option, other)
    assert status == pytest.ExitCode.USAGE_ERROR
    assert other.partition("=")[0] in output


def test_a_failure_of_an_installed_product_under_xdist_repeats_in_a_new_process(tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "shop.py").write_text(PRODUCT)
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = site-packages")
    (tmp_path / "test_shop.py").write_text(TEST_OF_PRODUCT)
    (tmp_path / "conftest.py").write_text(f"import {explorer.__name__} as explorer\nexplorer.PROGRESS_INTERVAL = 0")
    status, first = run_pytest(tmp_path, "--swimring-explore", "-n", "1")
    assert status == 1
    assert re.search(r"test_order: \d+ of \d+ faults tried", first), "a worker shows its progress"
    assert "explored test_shop.py::test_order: fails with a crash at shop.py:13" in first
    status, second = run_pytest(tmp_path, *shlex.split(re.search(r"PYTHONHASHSEED=\d+ pytest (.*)", first)[1]))
    assert status == 1
    assert re.search("<Trace of .*", first)[0] in second


def test_recipes_and_examples_survive_their_first_faults():
    tests = "tests/simulation/recipes/test_plain_uses.py", "examples/shop/test_shop.py::test_a_purchase_is_paid_once"
    status, output = run_pytest(ROOT, *tests, "--swimring-explore", "--swimring-explore-faults=3")
    assert status == 0, output
