"""A `CallError` in the exception group of a handler is a failure of that handler, and never a reason to call again."""

from collections.abc import AsyncIterator

import pytest
import trio

from swimring import ConnectionLost, HandlerFailed, Overloaded, Request, Service, Unreachable
from tests.support.calls.caller_and_servers import with_a_caller


@pytest.mark.parametrize("kind", [Overloaded, Unreachable, ConnectionLost])
def test_a_member_of_a_group_does_not_look_like_a_refusal(kind):
    app, charges = Service("shop"), []

    @app.on("order")
    async def order(request: Request) -> None:
        charges.append(request.key)
        async with trio.open_nursery():
            raise kind("the mail was not sent")

    @with_a_caller(app)
    async def _(caller, cluster):
        with pytest.RaisesGroup(HandlerFailed) as caught:
            await caller.call(order, "ada")
        assert caught.value.subgroup(kind) is None
        assert charges == ["ada"]


def test_a_group_ends_a_follow_unless_the_handler_raises_its_member():
    app = Service("prices")

    @app.on("merged")
    async def merged(request: Request, *, unwraps: bool) -> AsyncIterator[int]:
        try:
            async with trio.open_nursery():
                yield 1
                raise ConnectionLost("the node behind this one has gone")
        except ExceptionGroup as group:
            if unwraps:
                raise group.exceptions[0] from None
            raise

    @with_a_caller(app)
    async def _(caller, cluster):
        async with caller.follow(merged, unwraps=True) as items:
            assert [await anext(items) for _ in range(3)] == [1, 1, 1]
        async with caller.follow(merged, unwraps=False) as items:
            await anext(items)
            with pytest.RaisesGroup(HandlerFailed):
                await anext(items)
