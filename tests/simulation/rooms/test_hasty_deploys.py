"""A node that has just joined waits for the last owner of a key, although none of its rings names that owner."""

from contextlib import asynccontextmanager

import pytest
import trio

from swimring import Request, Service
from swimring.client import connect

KEYS = [f"room {number}" for number in range(12)]


def make_rooms(*, exit_takes=1.7, **options):
    """Return a service whose lines reach the state only by a slow exit, and its handler."""
    app = Service("rooms")

    @app.own_keys(list[int], **{"replicas": 0} | options).resource
    @asynccontextmanager
    async def room(request: Request):
        lines = list(request.own.state)
        yield lines
        await trio.sleep(exit_takes)
        async with request.own.turn():
            request.own.state = lines

    @app.on("say", shared=True)
    async def say(request: Request, line: int) -> list[int]:
        room.of(request).append(line)
        return room.of(request)

    return app, say


def make_counters(**options):
    """Return a durable service without resources, and its handler."""
    app = Service("counters")
    app.own_keys(int, durable=True, **options)

    @app.on("add", once=False)
    async def add(request: Request, seconds: float) -> int:
        if seconds:
            await request.own.wait_moving()
            await trio.sleep(seconds)
        request.own.state += 1
        return request.own.state

    return app, add


async def expect_of_all(caller, handler, argument, expected):
    async def call(key):
        assert await caller.node.call(handler, key, argument) == expected

    async with trio.open_nursery() as nursery:
        for key in KEYS:
            nursery.start_soon(call, key)


@asynccontextmanager
async def deploying(cluster, app, old, *, joining, drains):
    """Start ``joining`` nodes at once, and yield one while the ``old`` nodes still close their keys."""
    async with trio.open_nursery() as draining:

        def drain_all():
            for node in old:
                draining.start_soon(node.drain)

        if drains == "before":
            drain_all()
            await trio.sleep(0.3)
        async with trio.open_nursery() as starting:
            for _ in range(joining):
                starting.start_soon(cluster.start, 1, app)
        if drains == "after":
            drain_all()
        await trio.sleep(0.6)
        yield cluster.awake[-1]


@pytest.mark.parametrize(
    "options",
    [{"durable": True}, pytest.param({"replicas": 1}, marks=pytest.mark.release)],
    ids=["durable", "in memory"],
)
@pytest.mark.parametrize(
    ("nodes", "joining", "drains"), [(1, 1, "after"), (1, 1, "before"), (1, 4, "never"), (3, 9, "after")]
)
async def test_a_room_opens_after_its_exit_at_the_old_node(cluster, options, nodes, joining, drains):
    app, say = make_rooms(**options)
    old = await cluster.start(nodes, app)
    await cluster.settled()
    await expect_of_all(old[0], say, 1, [1])
    async with deploying(cluster, app, old, joining=joining, drains=drains) as new:
        await expect_of_all(new, say, 2, [1, 2])


@pytest.mark.parametrize(
    ("budget", "joining", "drains"),
    [(1, 1, "after"), (1, 1, "before"), (1, 4, "after"), (5, 1, "before"), (5, 4, "after")],
)
async def test_a_call_finishes_within_its_budget_at_the_old_node(cluster, budget, joining, drains):
    app, add = make_counters(budget=budget)
    old = await cluster.start(1, app)
    [caller] = await cluster.start(1)
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect_of_all, caller, add, 0.9 * budget, 1)
        await trio.sleep(1)
        async with deploying(cluster, app, old, joining=joining, drains=drains) as new:
            await expect_of_all(new, add, 0, 2)


async def test_a_room_that_has_just_opened_at_a_draining_node_is_not_opened_twice(cluster):
    app, say = make_rooms(durable=True, exit_takes=0.5)
    first, second, third, fourth, staying = await cluster.start(5, app)
    await trio.sleep(62)  # a young node would ask all members
    ring = staying.node.ring(app)
    orders = ((key, ring.owners(key, 5)) for key in map(str, range(10_000)))
    key = next(key for key, order in orders if (*order[:2], order[-1]) == (first.name, second.name, staying.name))
    async with connect(f"{second.name}:7979") as mesh:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.drain)
            await trio.sleep(0.01)
            await mesh.call(say, key, 1)
            for node in third, second, fourth:  # the node that stays publishes these changes as one
                await trio.sleep(0.04)
                nursery.start_soon(node.drain)
            await trio.sleep(0.2)
            await mesh.call(say, key, 2)
        assert await mesh.call(say, key, 3) == [1, 2, 3]


@pytest.mark.parametrize("has_row", [True, False])
@pytest.mark.loses_data_on_purpose
async def test_an_exit_that_outlasts_the_lower_budget_of_a_new_node_is_logged(cluster, caplog, has_row):
    app, say = make_rooms(durable=True, budget=8, exit_takes=4)
    old = await cluster.start(1, app)
    saved = []
    if has_row:
        saved = [0]
        await expect_of_all(old[0], say, 0, saved)
        await old[0].drain()
        await old[0].restart()
    await expect_of_all(old[0], say, 1, [*saved, 1])
    impatient, _ = make_rooms(durable=True)
    async with deploying(cluster, impatient, old, joining=1, drains="after") as new:
        await expect_of_all(new, say, 2, [*saved, 2])
    await new.drain()  # without a row, the old node's exit inserts one, and the new node loses its room
    assert [record.event for record in caplog.records].count("handoff.failed") == len(KEYS)
