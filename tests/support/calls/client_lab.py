"""A real node in a thread, and the kinds of event loop of asyncio, for the tests of the clients."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import contextmanager

import pytest
import trio

from swimring import Reply, Request, Service, open_node
from swimring.recipes import KeyValue, Locks, Presence, Registry
from tests.support.suite.hanging import HANGS
from tests.support.system.trio_thread import open_in_thread

app = Service("lab")
locks = Locks("locks", replicas=1)
room = Presence("room", str)
registry = Registry("registry")
store = KeyValue("store", int, replicas=1)
noted = []
has_row = threading.Event()

LOOPS = ["asyncio", "uvloop", *(["eager"] if hasattr(asyncio, "eager_task_factory") else [])]


@app.on("note")
async def note(request: Request) -> str:
    noted.append(request.key_text)
    return request.key_text


@app.on("ticks")
async def ticks(request: Request) -> AsyncIterator[int]:
    for number in range(100_000):
        yield number
        await trio.sleep(0.05)


@app.on("has_deadline")
async def has_deadline(request: Request) -> bool:
    return trio.current_effective_deadline() < float("inf")


@app.on("size")
async def size(request: Request) -> int:
    return sum([len(chunk) async for chunk in request.streams["file"]])


@app.on("total")
async def total(request: Request) -> int:
    found = 0
    async for row in request.streams["rows"].objects():
        has_row.set()
        found += row["n"]
    return found


@app.on("download")
async def download(request: Request) -> Reply[int]:
    return Reply(2, streams={"file": b"ab"})


@contextmanager
def open_lab(listen="127.0.0.1:0", join="127.0.0.1:1", **settings):
    """Run a node; yield its address."""
    services = app, locks, room, registry, store
    with open_in_thread(lambda: open_node(*services, listen=listen, join=[join], expect=1, **settings)) as node:
        yield str(node.me.address)


def run_on(kind, main):
    """As `asyncio.run`. It fails if a task is left, or if the event loop has an error to report."""
    loop = pytest.importorskip("uvloop").new_event_loop() if kind == "uvloop" else asyncio.new_event_loop()
    if kind == "eager":
        loop.set_task_factory(asyncio.eager_task_factory)
    reported = []
    loop.set_exception_handler(lambda _loop, facts: reported.append(facts))

    async def limited():
        async with asyncio.timeout(HANGS):
            return await main

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        result = runner.run(limited())
    assert not asyncio.all_tasks(loop)
    assert not reported
    return result


def other_tasks():
    return asyncio.all_tasks() - {asyncio.current_task()}


def cancel_other_tasks():
    tasks = other_tasks()
    for task in tasks:
        task.cancel()
    return tasks
