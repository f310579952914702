"""The orders of each customer. Of the inventory, this package has only the contract."""

import inventory_api
import orders_api
from orders_api import Order, Refused

from swimring import Request, Service

app = Service("orders")
placed = app.own_keys(int, replicas=1)  # how many orders the customer has placed


@app.implements(orders_api.place, cancellable=False)
async def place(request: Request, product: str, count: int) -> Order:
    try:
        await request.node.call(inventory_api.reserve, product, count)
    except inventory_api.OutOfStock as error:
        raise Refused(f"only {error.on_hand} left of {product}") from None
    own = placed.of(request)
    own.state += 1
    return Order(own.state, product, count)
