"""The listings of keys and runs can be used as async generators."""

import inspect
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial

import pytest
import trio

from swimring.client import connect
from swimring.recipes import KeyValue, Workflows
from tests.support.recipe_laws.world import open_world


@pytest.mark.parametrize("service", ["kv", "flows"])
async def test_a_listing_does_what_an_async_generator_does(cluster, service):
    async with open_world(cluster, service, caller="client") as world:
        for key in "abc":
            await (world.kv.put(world.me, key, 1) if service == "kv" else world.flow.start(world.me, key))
        await trio.sleep(5)
        listing = partial(world.kv.keys if service == "kv" else world.flows.runs, world.me)
        async with trio.as_safe_channel(listing)() as channel:
            first, _, _ = [item async for item in channel]
        async with aclosing(listing()) as closed:
            assert isinstance(closed, AsyncGenerator)
            assert inspect.isasyncgen(closed)
            assert await closed.asend(None) == first
        thrown = listing()
        await anext(thrown)
        with pytest.raises(KeyError):
            await thrown.athrow(KeyError())
        for ended in closed, thrown:
            assert [item async for item in ended] == []
            await ended.aclose()


def test_a_listing_needs_no_event_loop_before_its_first_step():
    client = connect("n1:7979", lazy=True)
    for listing in KeyValue("kv", int, replicas=1).keys(client), Workflows("flows").runs(client):
        trio.run(listing.aclose)
