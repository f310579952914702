"""A call whose arguments are numbers and texts has no second id, and so stores no more than in release 0.4."""

from __future__ import annotations

import sqlite3
from contextlib import AsyncExitStack, closing

import pytest
import trio

from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("each_release", ["90218719"], indirect=True)]

PROGRAM = """
from typing import Any

import trio
from swimring import Reminder, Request, Service

app, reminded = Service("bank"), trio.Event()
accounts = app.own_keys(int, initial=lambda: 0, durable=True)


@app.on("debit", once=True)
async def debit(request: Request, cents: int, note: Any) -> None:
    accounts.of(request).state -= cents


@app.on("forward", once=True)
async def forward(request: Request) -> None:
    await request.node.call(debit, "inner", 1, "rent")


@accounts.on_reminder("collect")
async def collect(request: Request, reminder: Reminder) -> None:
    for cents in range(40):  # more than a row keeps, so there are receipts
        await request.node.call(debit, "reminded", cents, "rent")
    reminded.set()


@app.on("pay")
async def pay(request: Request) -> None:
    await request.node.call(debit, "plain", 1, "rent")
    await request.node.repeated_as("may").call(debit, "named", 1, "rent")
    await request.node.repeated_as("may").call(debit, "with a map", 1, {"for": "rent"})
    await request.node.call(forward, "outer")
    await accounts.of(request).remind("collect", after=0)


@app.on("wait")
async def wait(request: Request) -> None:
    await reminded.wait()
"""

SIZES = """SELECT CAST(key AS TEXT), sum(size) FROM (
    SELECT key, length(content) AS size FROM swimring_states
    UNION ALL SELECT key, length(place) + length(value) FROM swimring_records) GROUP BY key"""


async def stored_bytes(version, folder):
    """Return by key what a node with the code in ``version`` stores for the calls of the program."""
    folder.mkdir()
    (program := folder / "bank.py").write_text(PROGRAM)
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        node = await start(stack, version, "n1", "127.0.0.1:1", program=program, storage=folder / "bank.sqlite")
        async with connect(await node.wait_address(), cluster="rolled") as mesh:
            await mesh.request({"ns": "bank", "cmd": "pay", "key": "payer"})
            await mesh.request({"ns": "bank", "cmd": "wait"})
        with closing(sqlite3.connect(folder / "bank.sqlite")) as database:
            return dict(database.execute(SIZES))


async def test_only_a_call_with_a_second_id_stores_more_than_in_the_release(each_release, tmp_path):
    old, new = await stored_bytes(each_release, tmp_path / "old"), await stored_bytes(ROOT, tmp_path / "new")
    called = ("plain", "named", "outer", "inner", "reminded", "with a map")
    assert [key for key in called if new[key] > old[key]] == ["with a map"], (old, new)
