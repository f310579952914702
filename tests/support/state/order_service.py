"""Orders with several types in their state and a reminder."""

from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal

import trio

from swimring import Reminder, Request, Service
from swimring.recipes import KeyValue


@dataclass
class Order:
    items: list[str] = field(default_factory=list)
    total: Decimal = Decimal(0)
    paid: datetime | None = None


def declare(kind=Order, **options):
    app = Service("orders")
    orders = app.own_keys(kind, replicas=1, **options)

    @app.on("add", once=True, cancellable=True)
    async def add(request: Request, item: str, *, takes: float = 0, cancel_after: float | None = None) -> list[str]:
        own = orders.of(request)
        await trio.sleep(takes)
        own.state.items.append(item)
        if cancel_after is not None:
            await own.remind("cancel", after=cancel_after, data={"why": "unpaid"})
        return own.state.items

    @app.on("items", idempotent=True)
    async def items(request: Request) -> list[str]:
        return orders.of(request).state.items

    @orders.on_reminder("cancel", once=False)
    async def cancel(request: Request, reminder: Reminder) -> None:
        orders.of(request).state.items = [f"cancelled: {reminder.data['why']}"]

    return app


app = declare()
with_prices = [app, KeyValue("prices", int, replicas=1)]
