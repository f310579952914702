"""The orders, against a fake of the inventory. `implements` keeps the fake true to the contract."""

import inventory_api
import pytest
from orders import app
from orders_api import Order, Refused, place

from swimring import Request, Service
from swimring.testing import SimCluster

fake = Service("inventory")
fake.own_keys(int, replicas=0)  # a handler with once=True stores its answers with the state of the key


@fake.implements(inventory_api.reserve)
async def reserve(request: Request, count: int) -> inventory_api.Stock:
    if request.key != "tea":
        raise inventory_api.OutOfStock(on_hand=0)
    return inventory_api.Stock(on_hand=100 - count)


async def test_only_orders_that_can_be_filled_get_a_number(cluster: SimCluster) -> None:
    await cluster.start(1, fake)
    (orders,) = await cluster.start(1, app)
    await cluster.settled()
    with pytest.raises(Refused, match="only 0 left of coffee"):
        await orders.node.call(place, "c1", "coffee", 1)
    assert await orders.node.call(place, "c1", "tea", 2) == Order(number=1, product="tea", count=2)
