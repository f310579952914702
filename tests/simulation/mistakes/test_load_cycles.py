"""Loads of a cache that wait for each other are found as keys are."""

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.recipes import Cache
from tests.support.access.access_teams import logged


@pytest.mark.parametrize("other", ["load", "key"])
async def test_a_cycle_through_a_load_ends_after_some_seconds(cluster, caplog, other):
    app = Service("shop")
    app.own_keys(int, replicas=0)

    @app.on("price", idempotent=True)
    async def price(request: Request) -> int | None:
        await trio.sleep(1)
        return await prices.get(request.node, "a")

    def ask(node, key):
        return node.call(price, key) if (key, other) == ("b", "key") else prices.get(node, key)

    async def load(node, key):
        await trio.sleep(1)
        return await ask(node, "b" if key == "a" else "a")

    async def expect_failure(key):
        with pytest.raises(CallError):
            await ask(nodes[0].node, key)

    prices = Cache("prices", int, load=load, fresh_for=60)
    nodes = await cluster.start(3, app, prices)
    with trio.fail_after(16):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_failure, "a")
            nursery.start_soon(expect_failure, "b")
    assert len(logged(caplog, "turn.deadlock")) == 1


async def test_a_load_may_wait_long_for_another_one(cluster, caplog):
    async def load(node, key):
        if key == "gross":
            return await prices.get(node, "net") + 19
        await trio.sleep(45)
        return 100

    prices = Cache("prices", int, load=load, fresh_for=60)
    nodes = await cluster.start(3, prices)
    assert await prices.get(nodes[0].node, "gross") == 119
    assert not logged(caplog, "turn.deadlock")
