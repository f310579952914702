"""The inventory: a count for each product."""

import inventory_api
from inventory_api import OutOfStock, Stock

from swimring import Request, Service

app = Service("inventory")
shelves = app.own_keys(int, replicas=1)


@app.implements(inventory_api.add)
async def add(request: Request, count: int) -> Stock:
    own = shelves.of(request)
    own.state += _positive(count)
    return Stock(own.state)


@app.implements(inventory_api.reserve)
async def reserve(request: Request, count: int) -> Stock:
    own = shelves.of(request)
    if _positive(count) > own.state:
        raise OutOfStock(own.state)
    own.state -= count
    return Stock(own.state)


@app.implements(inventory_api.stock, shared=True)
async def stock(request: Request) -> Stock:
    return Stock(shelves.of(request).state)


def _positive(count: int) -> int:
    if count < 1:
        raise ValueError("the count is at least 1")
    return count
