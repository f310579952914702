"""Cycles of reminders, named repetitions and the fail-over of topics, between nodes of release 0.9 and of today."""

import signal
from contextlib import AsyncExitStack
from itertools import count

import pytest
import trio

from swimring import open_node
from swimring.builtin import describe
from swimring.client import connect
from swimring.recipes import Message, Topics
from tests.compatibility.conftest import ROOT, extract
from tests.compatibility.test_rolling_upgrade import start
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.release

SHOP = """
import sys

import trio

from swimring import CallError, Reminder, Request, Service

app = Service("shop")
keys = app.own_keys(int, replicas=1)


@app.on("plan", once=True)
async def plan(request: Request, other: int) -> None:
    await keys.of(request).remind("refresh", data=other, after=0)


@keys.on_reminder("refresh")
async def refresh(request: Request, reminder: Reminder[int]) -> None:
    print(f"attempt {reminder.attempt} begins", file=sys.stderr, flush=True)
    try:
        while reminder.attempt <= 3:  # the probes of the third carry a grace
            await request.node.call(touch, reminder.data)
            await trio.sleep(0.05)
    except CallError as error:
        print(f"attempt {reminder.attempt} ends: {error}", file=sys.stderr, flush=True)
        raise


@app.on("touch", idempotent=True)
async def touch(request: Request) -> None:
    pass


@app.on("order", idempotent=True)
async def order(request: Request, other: int) -> None:
    await request.node.call(touch, other)


@app.on("pay", once=True)
async def pay(request: Request) -> int:
    keys.of(request).state += 1
    return keys.of(request).state
"""
NEWS = """
from swimring.recipes import Topics

app = Topics("news", int)
"""


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    return {"old": extract("0297ecff", tmp_path_factory.mktemp("release"), "swimring"), "new": ROOT}


async def wait_full_shares(mesh, *, nodes):
    """A node that joins is on the ring at once, but goes on taking keys from the others for some seconds."""
    while [describe(member)["takes"] for member in mesh.members] != ["all"] * nodes:
        await mesh.wait_changed(mesh.members)


async def test_a_reminder_that_has_failed_loses_its_cycle_with_a_key_of_the_other_release(versions, tmp_path):
    (program := tmp_path / "shop.py").write_text(SHOP)
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        how = {"program": program, "options": ("--profile", "wan")}  # a busy machine gets no node declared dead
        old = await start(stack, versions["old"], "old", "127.0.0.1:1", **how)
        new = await start(stack, versions["new"], "new", await old.wait_address(), **how)
        mesh = await stack.enter_async_context(connect(await old.wait_address(), cluster="rolled"))
        await wait_full_shares(mesh, nodes=2)
        unused = count()

        def key_of(name):
            return next(key for key in unused if mesh.lookup(key, "shop").name == name)

        async def close_cycle(reminding, prices, shop):
            await mesh.request({"ns": "shop", "cmd": "plan", "key": prices, "other": shop}, once=True)
            for attempt in 1, 2, 3:
                await reminding.wait_said(f"attempt {attempt} begins")
                await mesh.request({"ns": "shop", "cmd": "order", "key": shop, "other": prices})
                assert "a reminder and a key of shop" in await reminding.wait_said(f"attempt {attempt} ends")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(close_cycle, old, key_of("old"), key_of("new"))
            nursery.start_soon(close_cycle, new, key_of("new"), key_of("old"))

        for name in versions:
            payment = {"ns": "shop", "cmd": "pay", "key": key_of(name)}
            names = (None, None, "", "", "order 7", "order 7")
            paid = [await mesh.repeated_as(repeated).request(payment, once=True) for repeated in names]
            assert paid == [1, 2, 3, 4, 5, 5]


@pytest.mark.parametrize(("lost", "left"), [("old", "new"), ("new", "old")], ids=["roll", "rollback"])
async def test_a_topic_goes_on_after_its_owner_of_the_other_release_is_lost(versions, tmp_path, lost, left):
    (program := tmp_path / "news.py").write_text(NEWS)
    news = Topics("news", int)
    waiting = 80  # over half of the log, so that an owner of today holds some back. No more: 0.9 would overrun it
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        first = await start(stack, versions[left], "first", "127.0.0.1:1", program=program)
        seed = await first.wait_address()
        await start(stack, versions[left], "second", seed, program=program)
        owner = await start(stack, versions[lost], "owner", seed, program=program)
        mesh = await stack.enter_async_context(connect(seed, cluster="rolled"))
        await wait_full_shares(mesh, nodes=3)
        topics = (f"room/{number}" for number in count())
        topic = next(name for name in topics if mesh.lookup(news._key_of(name), "news").name == "owner")
        reader = await stack.enter_async_context(open_node(cluster="rolled", listen="127.0.0.1:0", join=[seed]))
        messages = await stack.enter_async_context(news.subscribe(reader.peer("first"), topic))
        await news.publish(mesh, topic, -1)
        assert (await anext(messages)).payload == -1

        owner.signal(signal.SIGSTOP)
        received = set()
        async with trio.open_nursery() as publishing:
            for number in range(waiting):
                publishing.start_soon(news.publish, mesh, topic, number)
            while len(received) < waiting:
                message = await anext(messages)
                if isinstance(message, Message):
                    assert message.payload not in received
                    received.add(message.payload)
