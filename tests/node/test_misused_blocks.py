"""A block that is used without `async with` says how it is written."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, cast

import pytest
import trio

from swimring import NodeClosed, Request, Service, open_node
from swimring._internal.block_context import opens_block
from swimring.client import connect

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


@opens_block("node.open(...) as call")
@asynccontextmanager
async def open_call(number: int) -> AsyncIterator[int]:
    yield number


async def test_the_block_works_as_without_the_explanation() -> None:
    async with open_call(3) as number:
        assert number == 3
    with pytest.raises(KeyError, match="x"):
        async with open_call(3):
            raise KeyError("x")


async def awaited(context: Any) -> None:
    await context


async def iterated(context: Any) -> None:
    async for _ in context:
        pass


async def entered(context: Any) -> None:
    with context:
        pass


async def looped_over(context: Any) -> None:
    for _ in context:
        pass


async def used_at_once(context: Any) -> None:
    context.call(1)


@pytest.mark.parametrize("use", [awaited, iterated, entered, looped_over, used_at_once])
async def test_any_other_use_names_the_right_one(use: Any) -> None:
    with pytest.raises(
        (TypeError, AttributeError), match=r"^open_call .*: write `async with node.open\(...\) as call:`$"
    ):
        await use(open_call(3))


@pytest.mark.parametrize(("context", "usage"), [(open_node, "as node"), (connect, "as mesh")])
def test_an_event_loop_that_gets_a_block_shows_how_it_is_written(context: Any, usage: str) -> None:
    with pytest.raises(TypeError, match=rf"async with .* {usage}"):
        asyncio.run(context())
    with pytest.raises(TypeError, match=rf"async with .* {usage}"):
        trio.run(context())


async def test_a_function_may_run_inside_a_block() -> None:
    @cast("Any", open_call(3))
    async def double(number: int) -> int:
        return 2 * number

    assert [await double(1), await double(2)] == [2, 4]


async def test_an_open_call_says_how_its_kind_is_used() -> None:
    app = Service("shop")

    @app.on("one")
    async def one(request: Request) -> int:
        return 1

    @app.on("many")
    async def many(request: Request) -> AsyncIterator[int]:
        yield 1

    async with open_node(app, listen="127.0.0.1:0", join=[]) as node:
        async with cast("Any", node.open(one, "k")) as call:
            with pytest.raises(TypeError, match=r"returns one value, so `await call.result\(\)`"):
                await iterated(call)
            with pytest.raises(AttributeError, match="returns one value"):
                await call.send(1)
        async with cast("Any", node.open(many, "k")) as call:
            with pytest.raises(AttributeError, match="so `async for item in call`"):
                await call.result()
        with pytest.raises(trio.ClosedResourceError, match="after the end of the call's block"):
            await anext(call)


async def test_a_closed_node_waits_for_nothing() -> None:
    app = Service("shop")
    async with open_node(app, listen="127.0.0.1:0", join=[]) as node:
        pass
    with pytest.raises(NodeClosed):
        await node.wait_ring(app, nodes=2)
    with pytest.raises(NodeClosed):
        node.lookup("k")
    async with node.events() as events, node.broadcasts() as broadcasts:
        assert [event async for event in events] == [broadcast async for broadcast in broadcasts] == []
