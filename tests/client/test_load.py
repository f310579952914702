"""A client keeps budgets, avoids sick nodes and has a name, on asyncio as on Trio."""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress

import anyio
import pytest

from swimring import Blocked, CircuitOpen, ConfigError, HandlerFailed, Instrument, Overloaded
from swimring.client import connect
from tests.support.calls.minimal_nodes import ASK, tiny_cluster
from tests.support.suite.hanging import HANGS

pytestmark = [pytest.mark.slow, pytest.mark.anyio]


class Events(Instrument):
    """Collects the events of spans."""

    traced = True

    def __init__(self):
        self.seen = []

    def span_started(self, span):
        return True

    def span_event(self, span, event, reason):
        self.seen.append((event, reason))


def refusal(limit, kind=Overloaded):
    error = kind("too much", retry_after=0.001)
    error.limit = limit
    return error


@pytest.mark.slow
async def test_a_client_holds_calls_back_after_refusals_and_its_spans_show_both():
    async def refuse_at_first(heard):
        if len(node.calls) <= 25:
            raise refusal("load")
        return "at last"

    events = Events()
    async with tiny_cluster() as cluster:
        node = await cluster.start("a", handler=refuse_at_first)
        async with connect(node.address, instruments=[events]) as mesh, anyio.create_task_group() as tasks:
            for number in range(12):
                tasks.start_soon(lambda key: mesh.request({**ASK, "key": key}, within=HANGS), f"k{number}")
    assert Counter(events.seen)["refused", "load"] == 25
    assert any(event == "held" and reason.startswith("load: ") for event, reason in events.seen)


@pytest.mark.parametrize("forward", [False, True])
async def test_with_fail_fast_a_client_raises_each_refusal_and_sends_none_without_a_token(forward):
    async def refuse(heard):
        if heard.header.key == "hot":
            raise refusal("key")
        return "a"

    async with tiny_cluster() as cluster:
        node = await cluster.start("a", handler=refuse)
        async with connect(node.address, fail_fast=True, forward=forward) as mesh:
            began = anyio.current_time()
            for _ in range(100):
                with pytest.raises(Overloaded) as raised:
                    await mesh.request({**ASK, "key": "hot"}, within=HANGS)
                assert raised.value.limit == "key"
            assert 11 <= len(node.calls) <= 12 + 20 * (anyio.current_time() - began)
            assert await mesh.request({**ASK, "key": "cold"}) == "a"


@pytest.mark.parametrize(("limit", "kind"), [("blocked", Blocked), ("breaker", CircuitOpen), ("rate", Overloaded)])
async def test_a_refusal_arrives_with_its_class_and_limit(limit, kind):
    async def refuse(heard):
        raise refusal(limit, kind)

    async with tiny_cluster() as cluster:
        node = await cluster.start("a", handler=refuse)
        async with connect(node.address, fail_fast=kind is not Blocked) as mesh:
            with pytest.raises(kind) as raised:
                await mesh.request({**ASK, "key": "k"}, within=HANGS)
    assert (type(raised.value), raised.value.limit, len(node.calls)) == (kind, limit, 1)


async def test_calls_without_a_key_avoid_a_node_that_fails():
    async def fail(heard):
        raise HandlerFailed(type_name="OSError", message="the database is away")

    events = Events()
    async with tiny_cluster() as cluster:
        well, sick = await cluster.start("well"), await cluster.start("sick", handler=fail)
        async with connect(well.address, instruments=[events]) as mesh:
            with anyio.fail_after(HANGS):  # on a busy machine, the other node is as costly for a while
                while ("diverted", "sick: failing") not in events.seen:
                    before = len(sick.calls)
                    with suppress(HandlerFailed):
                        await mesh.request(ASK)
    assert len(sick.calls) == before > 0


async def test_a_limit_for_each_attempt_leaves_a_node_that_hangs():
    async with tiny_cluster() as cluster:
        well = await cluster.start("well")
        await cluster.start("sick", handler=lambda _heard: anyio.sleep_forever())
        async with connect(well.address) as mesh:
            for _ in range(2):
                assert await mesh.within(HANGS, attempt=0.2).request(ASK, idempotent=True) == "well"


async def test_the_name_of_a_client_begins_as_it_is_given():
    async with tiny_cluster() as cluster:
        node = await cluster.start("a")
        async with connect(node.address, name="web") as mesh:
            assert re.fullmatch("web-[0-9a-f]{8}", mesh._pool._me.name)
        with pytest.raises(ConfigError, match="name"):
            async with connect(node.address, name="web shop"):
                pass
