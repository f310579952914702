"""A task that outlives its node or client gets an error of swimring, at whichever step of their end it acts."""

from __future__ import annotations

import itertools
from contextlib import suppress

import pytest
import trio

from swimring import CallError, NodeClosed, open_node
from swimring.client import connect
from swimring.recipes import Cache, KeyValue, LockLost, Locks, Presence, Topics

pytestmark = pytest.mark.slow

ALONE = {"listen": "127.0.0.1:0", "join": ["127.0.0.1:1"], "cluster": "ending"}


async def load(key: str) -> str:
    return key


locks, news, room, store = (
    Locks("locks", replicas=1),
    Topics("news", str),
    Presence("room", str),
    KeyValue("store", int, replicas=1),
)
cache = Cache("cache", str, load=load, fresh_for=60, near_for=5)
SERVICES = locks, news, room, store, cache


async def enter(block):
    async with block:
        pass


async def hold(block, leave, task_status):
    with suppress(NodeClosed, CallError, LockLost):
        async with block:
            task_status.started()
            await leave.wait()


async def attempt(function, *arguments):
    with suppress(NodeClosed, CallError, LockLost):
        await function(*arguments)


async def act_during_the_end(opening, step):
    """Leave blocks and begin calls ``step`` iterations after the cancellation; return whether the end was over."""
    ended, leave = trio.Event(), trio.Event()

    async def run(task_status):
        try:
            with trio.CancelScope() as scope:
                async with opening() as caller:
                    task_status.started((caller, scope))
                    await trio.sleep_forever()
        finally:
            ended.set()

    async with trio.open_nursery() as nursery:
        caller, scope = await nursery.start(run)
        name = f"n{step}"
        for block in locks.hold(caller, name), room.join(caller, "hall", name, ""), news.subscribe(caller, "a/b"):
            await nursery.start(hold, block, leave)
        if hasattr(caller, "hurry"):
            caller.hurry()
        scope.cancel()
        for _ in range(step):
            await trio.lowlevel.checkpoint()
        leave.set()
        for block in locks.hold(caller, f"{name}+"), room.join(caller, name, name, ""), news.subscribe(caller, "c/d"):
            nursery.start_soon(attempt, enter, block)
        for function in store.get, cache.get, cache.invalidate:
            nursery.start_soon(attempt, function, caller, name)
        return ended.is_set()


@pytest.mark.slow
async def test_at_each_step_of_the_end_of_a_node():
    with trio.fail_after(60):
        for step in itertools.count():
            if await act_during_the_end(lambda: open_node(*SERVICES, **ALONE), step):
                break
    assert step > 3


@pytest.mark.slow
async def test_at_each_step_of_the_end_of_a_client():
    async with open_node(*SERVICES, **ALONE) as node:
        with trio.fail_after(60):
            for step in itertools.count():
                if await act_during_the_end(lambda: connect(str(node.me.address)), step):
                    break
    assert step > 3


@pytest.mark.parametrize("begin", [news.subscribe, room.watch])
async def test_a_reader_that_begins_while_its_hub_closes(cluster, begin):
    [one] = await cluster.start(1, news, room)
    node = one.node
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.drain)
        for step in range(100):
            for reader in range(3):  # each iteration of the event loop is shuffled
                nursery.start_soon(attempt, enter, begin(node, f"{step}/{reader}"))
            await trio.lowlevel.checkpoint()
