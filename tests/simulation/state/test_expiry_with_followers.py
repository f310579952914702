"""``forget_after`` in a key with followers: each other call and each checkpoint is a use."""

import itertools
from collections.abc import AsyncIterator

import pytest
import trio

from swimring import Request, Service
from tests.support.simulation.quick_profile import QUICK


class Sessions:
    """Keys with a number. `fences` has one for each opening that a follower has seen."""

    def __init__(self, **options):
        app = self.app = Service("sessions")
        app.own_keys(int, **{"replicas": 0} | options)
        self.fences = set()

        @app.on("add", once=True)
        async def add(request: Request) -> None:
            request.own.state += 1

        @app.on("read", shared=True, idempotent=True)
        async def read(request: Request) -> int:
            return request.own.state

        @app.on("watch", shared=True)
        async def watch(request: Request) -> AsyncIterator[int | None]:
            self.fences.add(request.own.fence)
            async for state in request.own.changes():
                yield state

        self.add, self.read, self._watch = add, read, watch

    async def start(self, cluster):
        [member] = await cluster.start(1, self.app, profile=QUICK, points=8)
        self._node = member.node
        return member.node

    async def follow(self, key, seconds):
        with trio.move_on_after(seconds):
            async with self._node.follow(self._watch, key) as states:
                async for _ in states:
                    pass


async def test_a_read_beside_a_new_follower_is_a_use(cluster):
    sessions = Sessions(forget_after=40, idle=5)
    await cluster.start(1, sessions.app, profile=QUICK, points=8)
    node = await sessions.start(cluster)
    await cluster.settled()
    keys = range(12)
    for key in keys:
        await node.call(sessions.add, key)
    await trio.sleep(30)
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(node.call, sessions.read, key)
            nursery.start_soon(sessions.follow, key, 1)
    await trio.sleep(25)
    assert [await node.call(sessions.read, key) for key in keys] == [1] * len(keys)


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("unused_for", [21, 40], ids=["in its grace", "expired"])
async def test_two_followers_do_not_close_an_unused_key_for_each_other(cluster, durable, unused_for):
    sessions = Sessions(durable=durable, forget_after=20)
    node = await sessions.start(cluster)
    await node.call(sessions.add, "k")
    await trio.sleep(unused_for)
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(sessions.follow, "k", 15)
            await trio.sleep(1)
    assert len(sessions.fences) <= 2
    assert await node.call(sessions.read, "k") == 0


@pytest.mark.parametrize("durable", [False, True])
async def test_a_follower_that_writes_keeps_its_key(cluster, durable):
    sessions = Sessions(durable=durable, forget_after=5)

    @sessions.app.on("count")
    async def count(request: Request) -> AsyncIterator[int]:
        await anext(request.own.changes())
        for _ in range(6):
            async with request.own.turn():
                request.own.state += 1
            yield request.own.view
            await trio.sleep(4)

    node = await sessions.start(cluster)
    async with node.open(count, "k") as counts:
        assert [number async for number in counts] == [1, 2, 3, 4, 5, 6]


async def test_a_loaded_state_with_a_follower_ends_after_its_short_lifetime(cluster):
    loads = itertools.count()

    async def load(_key):
        return next(loads)

    sessions = Sessions(initial=load, forget_after=5)
    node = await sessions.start(cluster)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sessions.follow, "k", 30)
        for expected in range(3):
            assert await node.call(sessions.read, "k") == expected
            await trio.sleep(12)
