"""A silent member that never had a durable key delays its opening only if the key closes slowly and its node is new."""

from contextlib import asynccontextmanager

import pytest
import trio

from swimring import Request, Service

KEYS = [f"room {number}" for number in range(100)]


def make_counters(*, has_resource, budget):
    """Return a durable service and its handler."""
    app = Service("counters")
    counters = app.own_keys(int, durable=True, budget=budget)

    @asynccontextmanager
    async def room(request: Request):
        yield request.key

    if has_resource:
        counters.resource(room)

    @app.on("add", once=False)
    async def add(request: Request) -> int:
        request.own.state += 1
        return request.own.state

    return app, add


@pytest.mark.parametrize(
    ("has_resource", "budget", "age", "wait"),
    [(False, None, 0, 0), (True, None, 0, 2), (False, 3, 0, 4), (True, None, 60, 0)],
    ids=["plain key", "room", "long budget", "room after a minute"],
)
async def test_the_wait_for_an_unrelated_silent_member_is_bounded(cluster, has_resource, budget, age, wait):
    app, add = make_counters(has_resource=has_resource, budget=budget)
    owner, _ = await cluster.start(2, app)
    await cluster.settled()
    await trio.sleep(age)
    [silent] = await cluster.start(1, app)  # only after a change of the ring does an opening ask any member
    await cluster.settled()
    ring = owner.node.ring(app)
    key = next(key for key in KEYS if cluster.owner_of(key) is owner and silent.name not in ring.owners(key, 2))
    with cluster.partition([owner], [silent]):  # the third node reaches both, so neither is declared dead
        began = trio.current_time()
        with trio.fail_after(wait + 1):
            assert await owner.node.call(add, key) == 1
        assert trio.current_time() - began == pytest.approx(wait, abs=0.2)


async def test_the_first_room_of_a_large_service_does_not_ask_all_members(cluster):
    app, add = make_counters(has_resource=True, budget=None)
    *_, owner, silent = await cluster.start(34, app)
    await cluster.settled()
    await trio.sleep(10)  # for the round that follows when the ring has rested
    ring = owner.node.ring(app)
    key = next(key for key in KEYS if cluster.owner_of(key) is owner and silent.name not in ring.owners(key, 2))
    with cluster.partition([owner], [silent]), trio.fail_after(1):
        assert await owner.node.call(add, key) == 1
