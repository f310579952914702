"""The two ways that the manual gives to keep an undo away from an object outside of its key."""

import copy
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import trio

from swimring import Request, Service


@dataclass
class Product:
    price: int


@pytest.mark.parametrize("way", ["the state has a copy", "the follower reads only the changes"])
async def test_an_undo_under_a_follower_leaves_the_catalogue_alone(cluster, way):
    has_copy = way == "the state has a copy"
    app = Service("shop")
    carts = app.own_keys(list[Product], replicas=0)
    tea = Product(3)

    @app.on("add", once=True)
    async def add(request: Request) -> None:
        carts.of(request).state.append(copy.deepcopy(tea) if has_copy else tea)

    @app.on("order", once=True, cancellable=True)
    async def order(request: Request) -> None:
        carts.of(request).state.clear()
        await trio.sleep(2)
        raise ValueError("sold out")

    @app.on("watch")
    async def watch(request: Request) -> AsyncIterator[int]:
        own = carts.of(request)
        if has_copy:
            assert own.state  # so the rollback is made in place
        async for cart in own.changes():
            yield len(cart)

    async def raise_price():
        await trio.sleep(1)
        tea.price = 4

    (one,) = await cluster.start(1, app)
    await one.node.call(add, "ada")
    async with one.node.follow(watch, "ada") as sizes, trio.open_nursery() as nursery:
        assert await anext(sizes) == 1
        nursery.start_soon(raise_price)
        with pytest.raises(ValueError, match="sold out"):
            await one.node.call(order, "ada")
    assert tea.price == 4
