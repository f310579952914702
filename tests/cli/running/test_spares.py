"""A spare runs the code that a new process would run, or ends."""

import sys
from contextlib import asynccontextmanager

import pytest
import trio

from swimring.cli.running.spares import Spare
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

pytestmark = pytest.mark.slow

CHILD = """
import site, sys
from swimring.cli.running import spares
sys.path.insert(0, sys.argv[1])
site.USER_SITE = sys.argv[1] + "/packages"
import library

def announcing(wait=spares._wait_for_parent):
    print("waits")
    wait()

spares._wait_for_parent = announcing
spares.wait_if_spare(for_web=False)
import program
"""


@asynccontextmanager
async def waiting_spare(folder):
    send, lines = trio.open_memory_channel(100)
    command = [sys.executable, "-uc", CHILD, str(folder)]
    (folder / "packages").mkdir()
    (folder / "library.py").touch()
    await trio.run_process([sys.executable, "-Sc", ""])  # so that these files are older than the spare
    spare = Spare("n1", command, on_line=lambda _, line: send.send_nowait(line.strip()), environment=environment())
    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(spare.run)
            assert await lines.receive() == "waits"
            yield spare, lines


async def test_a_spare_imports_the_program_as_it_is_at_the_release(tmp_path):
    async with waiting_spare(tmp_path) as (spare, lines):
        assert await spare.confirm()
        assert await lines.receive() == "waits"
        (tmp_path / "program.py").write_text("print('new')")
        spare.release()
        assert await lines.receive() == "new"


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda folder, _: (folder / "library.py").write_text("VERSION = 2"), id="upgraded"),
        pytest.param(lambda folder, _: (folder / "library.py").unlink(), id="removed"),
        pytest.param(lambda folder, _: (folder / "packages" / "new.pth").touch(), id="installed"),
        pytest.param(lambda _, spare: spare.kill(), id="killed"),
    ],
)
async def test_a_spare_that_is_out_of_date_or_has_ended_is_not_confirmed(tmp_path, change):
    async with waiting_spare(tmp_path) as (spare, _):
        change(tmp_path, spare)
        assert not await spare.confirm()
