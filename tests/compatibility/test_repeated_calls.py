"""Stored errors and the calls of reminders, beside release 0.3."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from swimring import HandlerFailed, Overloaded
from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.releases import late_orders
from tests.support.suite.hanging import HANGS

pytestmark = [pytest.mark.release, pytest.mark.parametrize("each_release", ["9f41d487"], indirect=True)]

PROGRAM = """
from swimring import Request, Service

app = Service("bank")
accounts = app.own_keys(int, durable=True)


@app.on("add", once=True)
async def add(request: Request, by: int) -> int:
    own = accounts.of(request)
    if own.state + by < 0:
        raise ValueError("not enough money")
    own.state += by
    return own.state


@app.on("statement", once=True)
async def statement(request: Request) -> str:
    return "x" * 40_000


@app.on("close")
async def close(request: Request) -> None:
    await accounts.of(request).delete()
"""


@asynccontextmanager
async def bank_of(version, folder):
    """Run the only node with the code in ``version``, and yield a client."""
    (program := folder / "bank.py").write_text(PROGRAM)
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        node = await start(stack, version, "n1", "127.0.0.1:1", program=program, storage=folder / "bank.sqlite")
        async with connect(await node.wait_address(), cluster="rolled") as mesh:
            yield mesh
        node.signal(signal.SIGTERM)
        await node.wait_ended()


def call(caller, cmd, key="ada", **fields):
    return caller.request({"ns": "bank", "cmd": cmd, "key": key, **fields}, once=cmd != "close")


def test_reminders_that_resume_or_poll_get_what_they_got_from_the_release(each_release):
    environment = {**os.environ, "PYTHONPATH": str(each_release)}
    command = [sys.executable, "-P", late_orders.__file__]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert json.loads(done.stdout) == late_orders.outcomes()


async def test_the_release_neither_runs_a_call_with_a_stored_error_nor_takes_it_for_a_result(each_release, tmp_path):
    for version, deposit, error in [(ROOT, 0, ValueError), (each_release, 100, HandlerFailed), (ROOT, 9, ValueError)]:
        async with bank_of(version, tmp_path) as mesh:
            before = await call(mesh, "add", by=deposit)
            with pytest.raises(error):
                await call(mesh.repeated_as("withdrawal", age=1), "add", by=-50)
            assert await call(mesh, "add", by=0) == before


async def test_receipts_outlast_saves_of_the_release_and_what_it_drops_is_unknown(each_release, tmp_path):
    async def deposit_and_forget(mesh, key, name):
        await call(mesh.repeated_as(name, age=0), "add", key, by=5)
        for number in range(2):  # their answers push that of the deposit out of the row
            await call(mesh.repeated_as(f"{name} {number}"), "statement", key)

    async with bank_of(ROOT, tmp_path) as mesh:
        for key in ("saved", "forgot", "deleted"):
            await deposit_and_forget(mesh, key, "first")
    async with bank_of(each_release, tmp_path) as mesh:
        await call(mesh, "add", "saved", by=1)
        await deposit_and_forget(mesh, "forgot", "second")
        await call(mesh, "close", "deleted")
    async with bank_of(ROOT, tmp_path) as mesh:
        for key in ("saved", "forgot"):
            assert await call(mesh.repeated_as("first", age=3_600), "add", key, by=5) == 5
        for key, name in [("forgot", "second"), ("deleted", "first")]:
            with pytest.raises(Overloaded, match="not known any more"):
                await call(mesh.repeated_as(name, age=3_600), "add", key, by=5)
