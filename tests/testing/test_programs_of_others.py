"""Tests that were not written for swimring: their fixtures, their temporary files, and what they leave in modules."""

# ruff: noqa: ASYNC240 - the blocking calls are under test

import os
import re
import shutil
import sqlite3
import tempfile
from pathlib import Path

import pytest
import trio

from swimring.testing import NotRepeatable, open_sim_cluster, run_simulation
from tests.support.suite.pytest_process import run_pytest

pytestmark = pytest.mark.slow

FIXTURES = """
import pytest, pytest_trio, trio

log = []

async def run(name):
    try:
        await trio.sleep_forever()
    finally:
        log.append(name)

@pytest.fixture
async def server(nursery):
    nursery.start_soon(run, "task of the fixture")
    yield nursery
    log.append("fixture")

@pytest_trio.trio_fixture
def now():
    return trio.current_time()

async def test_nursery(cluster, nursery, server, now, autojump_clock):
    assert nursery is not server and now == 0
    nursery.start_soon(run, "task of the test")
    await trio.sleep(60)

def test_order():
    assert log == ["task of the test", "fixture", "task of the fixture"]

async def test_crash(cluster, nursery):
    nursery.start_soon(trio.sleep, -1)
    await trio.sleep(60)

@pytest.fixture(scope="module")
async def wide(): ...

async def test_wide(cluster, wide): ...

async def test_wide_again(cluster, wide): ...

async def test_jump(cluster, mock_clock):
    mock_clock.jump(5)

async def test_late(cluster, request):
    request.getfixturevalue("nursery").start_soon(run, "late")
"""


@pytest.mark.slow
def test_the_nursery_of_pytest_trio_works_and_fixtures_that_cannot_say_what_to_write(tmp_path):
    (tmp_path / "test_it.py").write_text(FIXTURES)
    _, output = run_pytest(tmp_path, "-o", "trio_mode=true", "-rA", "--tb=short")
    assert re.findall(r"PASSED test_it.py::(\w+)", output) == ["test_nursery", "test_order"], output
    assert "FAILED test_it.py::test_crash - ValueError" in output
    assert "remove scope='module', or make the fixture a plain function" in output
    assert "ERROR test_it.py::test_wide_again - Failed" in output
    assert "write await trio.sleep(5)" in output
    assert "take it as a parameter of the test or of a fixture" in output


async def test_a_path_that_tempfile_has_made_may_be_used(cluster):
    with tempfile.NamedTemporaryFile(delete=False) as file:  # as trustme does
        file.write(b"certificate")
    assert Path(file.name).read_bytes() == b"certificate"
    Path(file.name).unlink()
    folder = Path(tempfile.mkdtemp())
    (folder / "inner").mkdir()
    (folder / "draft").write_text("text")
    (folder / "draft").rename(folder / "inner/final")
    sqlite3.connect(folder / "database").close()
    assert (folder / "inner/final").exists()
    shutil.rmtree(folder)
    assert not folder.exists()


@pytest.mark.parametrize(
    "leave",
    [lambda path, _: (path / ".." / "other").exists(), lambda path, out: path.rename(out), lambda p, _: os.chdir(p)],
)
def test_no_way_leads_out_of_a_temporary_folder(tmp_path, leave):
    async def main():
        leave(Path(tempfile.mkdtemp(dir=tmp_path)), tmp_path / "out")

    with pytest.raises(NotRepeatable):
        run_simulation(main, seed=0)


def test_a_temporary_folder_of_an_earlier_run_is_refused_with_advice_that_a_program_can_follow(tmp_path):
    async def make():
        return Path(tempfile.mkdtemp(dir=tmp_path))

    async def program(folder):
        (folder / "file").write_text("")

    async def main(folder):
        async with open_sim_cluster() as cluster:
            await cluster.run("host", program, folder)
            await trio.sleep(1)

    with pytest.raises(ExceptionGroup) as raised:
        run_simulation(main, run_simulation(make, seed=0), seed=0)
    assert raised.group_contains(NotRepeatable, match="cannot repeat: keep it in a folder that tempfile makes")
    assert not raised.group_contains(NotRepeatable, match="node.store")


TWICE = """
import trio
from swimring import Request, Service

app, branches, waits, values = Service("app"), [], [], []

@app.on("echo")
async def echo(request: Request, number: int) -> None: ...

async def test_branch(cluster):
    nodes = await cluster.start(2, app)
    if branches:
        nodes[1].crash()
    branches.append(1)
    await trio.sleep(5)

async def wait():
    await trio.sleep(len(waits))

async def test_wait(cluster):
    waits.append(1)
    await wait()

async def test_value(cluster):
    nodes = await cluster.start(2, app)
    await cluster.settled()
    values.append(1)
    await nodes[0].node.peer("n2").call(echo, None, len(values))

async def test_same(cluster):
    import helper
"""


@pytest.mark.slow
def test_two_runs_that_differ_name_the_line_of_the_user(tmp_path):
    (tmp_path / "test_it.py").write_text(TWICE)
    (tmp_path / "helper.py").write_text("number = 1")
    _, output = run_pytest(tmp_path, "--swimring-twice")
    assert "3 failed, 1 passed" in output
    lines = r"the first line of your code that differs:\n.*first: .*{}\n.*second: .*{}\n"
    assert re.search(lines.format(r"test_it.py:14, in test_branch: .*", r":13, .*: nodes\[1\].crash\(\)"), output), (
        output
    )
    assert re.search(lines.format(r"1\.0+ s .* in wait: await .*", r"2\.0+ s .* in wait: await .*"), output), output
    assert re.search(r"other values; the last was:\n.*in test_value: .*len\(values\)\)\n", output), output
