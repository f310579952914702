"""The owner of a price caches it. The bug: it trusts the cache after another node was the owner for a while."""

import pytest
import trio

from swimring import Request, Service
from swimring.recipes import KeyValue
from swimring.testing import KeyValueModel, operation


@pytest.mark.parametrize("form", ["planted", "mended"])
async def test_no_read_returns_an_old_price(cluster, form):
    prices, shop = KeyValue("prices", int, durable=True), Service("shop")
    cached, locks = {}, {}  # by node and item

    @shop.on("set")
    async def set_price(request: Request, price: int) -> None:
        place = request.node, request.key
        async with locks.setdefault(place, trio.Lock()):
            cached.pop(place, None)
            await prices.put(request.node, request.key, price)
            cached[place] = price

    @shop.on("get", idempotent=True)
    async def get_price(request: Request) -> int | None:
        if form == "planted" and (request.node, request.key) in cached:
            return cached[request.node, request.key]
        return await prices.get(request.node, request.key)

    async def trade(node, number):
        if number % 3 == 0:
            with operation("put", "tea", number):
                await node.call(set_price, "tea", number)
        else:
            with operation("get", "tea") as get:
                get.result = await node.call(get_price, "tea")

    await cluster.start(3, prices, shop)
    await cluster.settled()
    async with cluster.load(trade, rate=2) as load:
        await cluster.random_faults(25)
    load.check_linearizable(KeyValueModel)
