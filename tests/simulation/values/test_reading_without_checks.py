"""Readers of a state do not search it for broken constraints, which costs as much as a write."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated

from annotated_types import Predicate

from swimring import Request, Service


async def test_shared_reads_and_changes_check_no_constraint(cluster):
    checked = []

    @dataclass
    class Stock:
        count: Annotated[int, Predicate(lambda count: checked.append(count) or True)] = 0

    app = Service("stock")
    stocks = app.own_keys(Stock, replicas=0)

    @app.on("add", once=True)
    async def add(request: Request) -> None:
        stocks.of(request).state.count += 1

    @app.on("count", idempotent=True, shared=True)
    async def count(request: Request) -> list[int]:
        return [stocks.of(request).view.count, stocks.of(request).state.count]

    @app.on("watch", idempotent=True)
    async def watch(request: Request) -> AsyncIterator[int]:
        async for stock in stocks.of(request).changes():
            yield stock.count

    (one,) = await cluster.start(1, app)
    await one.node.call(add, "tea")
    assert checked, "a write checks"
    checked.clear()
    assert await one.node.call(count, "tea") == [1, 1]
    assert checked == []
    async with one.node.follow(watch, "tea") as counts:
        assert await anext(counts) == 1
        assert checked == []
