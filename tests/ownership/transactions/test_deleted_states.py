"""A state that is deleted is not stored, so it need not be valid."""

from collections.abc import AsyncIterator

import pytest
import trio
from pydantic import BaseModel, Field

from swimring import Reminder, Request, Service
from tests.support.simulation.quick_profile import QUICK


class Cart(BaseModel):
    items: list[str] = Field(min_length=1)


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("by", ["call", "reminder"])
async def test_a_handler_removes_the_last_item_and_deletes_its_key(cluster, by, once):
    app = Service("carts")
    carts = app.own_keys(Cart, durable=True, auto_create=False)

    @app.on("create and watch")
    async def create_and_watch(request: Request) -> AsyncIterator[bool]:
        request.own.state = Cart(items=["tea"])
        await request.own.remind("empty", after=1 if by == "reminder" else 60)
        async for cart in request.own.changes():
            yield cart is not None

    async def empty(request: Request) -> None:
        request.own.state.items.pop()
        await request.own.delete()

    @carts.on_reminder("empty", once=once)
    async def empty_later(request: Request, _reminder: Reminder) -> None:
        await empty(request)

    empty_now = app.on("empty", once=once, cancellable=once or None)(empty)
    [member] = await cluster.start(1, app, profile=QUICK, points=8)
    async with member.node.open(create_and_watch, "k") as exists:
        assert await exists.receive()
        if by == "call":
            await member.node.call(empty_now, "k")
        with trio.fail_after(2):
            assert not await exists.receive()
    assert [key async for key in member.node.keys(carts)] == []
