"""A node that has stalled asks for the deadlines of its calls, between real processes of two releases."""

import sys

import pytest
import trio

from tests.compatibility.conftest import ROOT
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

SERVICE = """
import pathlib, time, trio
from swimring import Request, Service

app = Service("clock")

@app.on("stall")
async def stall(request: Request) -> None:
    pathlib.Path("stalls").touch()
    while not pathlib.Path("sent").exists():
        time.sleep(0.01)

@app.on("deadline")
async def deadline(request: Request) -> float:
    await asked.wait()
    return time.time() + trio.current_effective_deadline() - trio.current_time()

@app.on("nothing")
async def nothing(request: Request) -> None:
    pass

@app.on("answer")
async def answer(request: Request) -> None:
    asked.set()

asked = trio.Event()
"""

CALLER = """
import pathlib, sys, time, anyio, swimring
from swimring.client import connect

async def main(address, kind):
    async def call(cmd):
        return await mesh.request({"ns": "clock", "cmd": cmd, "key": "k"})

    async def report():
        with anyio.fail_after(600):
            deadline = time.time() + 600
            print(deadline - await call("deadline"))

    node = {"cluster": "clock", "listen": "127.0.0.1:0", "join": [address], "profile": "wan"}
    async with swimring.open_node(**node) if kind == "node" else connect(address) as mesh:
        await call("nothing")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call, "stall")
            while not pathlib.Path("stalls").exists():
                await anyio.sleep(0.01)
            await anyio.sleep(3)
            tasks.start_soon(report)
            await anyio.wait_all_tasks_blocked()
            pathlib.Path("sent").touch()
            for cmd in ("nothing", "nothing", "answer"):  # round trips, behind the question and its answer
                await call(cmd)

anyio.run(main, *sys.argv[1:], backend="asyncio" if sys.argv[2] == "asyncio" else "trio")
"""


@pytest.mark.parametrize(
    ("kind", "caller", "node"),
    [("node", "previous", "today"), ("asyncio", "today", "previous"), ("trio", "today", "today")],
)
async def test_a_call_gets_back_the_time_of_a_stall(previous, tmp_path, kind, caller, node):
    def variables(release):
        source = ROOT if release == "today" else previous
        return {**environment(), "PYTHONPATH": str(source)}

    (tmp_path / "clock.py").write_text(SERVICE)
    options = "--listen", "127.0.0.1:0", "--admin", "off", "--join", "127.0.0.1:1"
    with trio.fail_after(HANGS):
        async with started("run", "clock:app", *options, cwd=tmp_path, environ=variables(node)) as running:
            command = sys.executable, "-c", CALLER, await running.wait_address(), kind
            done = await trio.run_process(command, cwd=tmp_path, env=variables(caller), capture_stdout=True)
    assert float(done.stdout) <= 2.5, "the stall has lasted for three seconds"
