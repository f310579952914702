"""A handler learns that its key leaves the node, whether that node drains or another one joins."""

from collections.abc import AsyncIterator

import pytest
import trio

from swimring import OwnershipLost, Request, Service
from tests.support.state.between_keys import start

ROOMS = [f"room-{number}" for number in range(8)]

app = Service("rooms")
rooms = app.own_keys(int, durable=True, budget=20)


@app.on("wait", idempotent=True, shared=True)
async def wait(request: Request) -> AsyncIterator[str]:
    yield "hello"
    await rooms.of(request).wait_moving()
    yield "goodbye"


@app.on("follow", idempotent=True, shared=True)
async def follow(request: Request) -> AsyncIterator[str]:
    try:
        async for _ in rooms.of(request).changes():
            yield "hello"
    except OwnershipLost:
        await rooms.of(request).wait_moving()  # the move has begun
        yield "goodbye"


@app.on("count_move", once=True)
async def count_move(request: Request) -> int:
    await rooms.of(request).wait_moving()
    rooms.of(request).state += 1
    return rooms.of(request).state


@pytest.mark.parametrize("handler", [wait, follow], ids=["wait", "follow"])
@pytest.mark.parametrize("change", ["drain", "join"])
async def test_just_the_streams_of_keys_that_move_get_a_goodbye(cluster, handler, change):
    node = await start(cluster, 1)
    await start(cluster, 2, app)
    heard = {}

    async def listen(key):
        async with node.open(handler, key) as items:
            heard[key] = [item async for item in items]

    owners = {key: cluster.owner_of(key, service="rooms") for key in ROOMS}
    async with trio.open_nursery() as nursery:
        for key in ROOMS:
            nursery.start_soon(listen, key)
        await trio.sleep(1)
        await (owners[ROOMS[0]].drain() if change == "drain" else cluster.start(1, app))
        await cluster.settled()
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    moved = [key for key in ROOMS if cluster.owner_of(key, service="rooms") is not owners[key]]
    assert 0 < len(moved) < len(ROOMS)
    assert heard == {key: ["hello", "goodbye"] for key in moved}


async def test_a_transaction_can_still_write_after_the_wait(cluster):
    node = await start(cluster, 1)
    await start(cluster, 2, app)

    async def drain():
        await trio.sleep(1)
        await cluster.owner_of("a", service="rooms").drain()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(drain)
        began = trio.current_time()
        assert await node.call(count_move, "a") == 1
        assert 1 <= trio.current_time() - began < 5


async def test_in_a_unit_test_it_returns_at_once(autojump_clock):
    with trio.fail_after(1):
        await rooms.opened(0).wait_moving()
