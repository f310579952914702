"""An answer that waits for the check of its row shows only what the storage has."""

from contextlib import suppress
from typing import Any

import pytest
import trio

from swimring import CallError, Request, Service


@pytest.mark.parametrize("one_at_a_time", [True, False], ids=["turns", "no turns"])
async def test_an_answer_that_is_part_of_the_state_shows_no_change_of_a_later_call(cluster, one_at_a_time):
    app, has_read = Service("carts"), trio.Event()
    carts = app.own_keys(list[str], durable=True, one_at_a_time=one_at_a_time)

    @app.on("add", once=False)
    async def add(request: Request, item: str, seconds: float) -> None:
        async with carts.of(request).turn():
            carts.of(request).state.append(item)
            await trio.sleep(seconds)

    @app.on("read", idempotent=True)
    async def read(request: Request) -> Any:
        has_read.set()
        return carts.of(request).view

    async def add_during_the_check():
        await has_read.wait()
        with suppress(CallError):
            await one.node.call(add, "ada", "not stored", 60)

    [one] = await cluster.start(1, app)
    await one.node.call(add, "ada", "stored", 0)
    await trio.sleep(2)
    with cluster.slow_storage(0.1, 0.1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(add_during_the_check)
            answer = await one.node.call(read, "ada")
            nursery.cancel_scope.cancel()
    assert answer == ["stored"]
