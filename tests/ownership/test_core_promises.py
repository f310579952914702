"""One short test for each rule on which a guarantee rests. The simulations try the same rules under many schedules."""

from __future__ import annotations

import pytest
import trio

from swimring import OwnershipLost, Request, Service
from swimring.identity import Fence
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.durable_counters import DurableCounters
from tests.support.state.ownership_nodes import JOURNEY, open_nodes

pytestmark = pytest.mark.quick


def key_of(one):
    keys = (f"k{number}" for number in range(100))
    return next(key for key in keys if one.rings.owner("kv", key.encode()).name == one.name)


async def read(own):
    return own.state


async def add(own):
    own.state += 1
    return own.state


@pytest.mark.parametrize("raises", [False, True])
async def test_neither_a_result_nor_an_error_leaves_under_a_void_lease(autojump_clock, raises):
    async def read_late(own):
        a.ownership._leases.supersede(("kv", b"k"), Fence(own.fence.number + 1, "b"))
        if raises:
            raise ValueError(own.state)
        return own.state

    async with open_nodes("a") as (a,):
        with pytest.raises(OwnershipLost):
            await a.ownership.run(Service("kv").own_keys(int), "k", read_late)


async def test_no_call_builds_on_a_state_whose_deletion_is_in_flight(autojump_clock):
    owned = Service("kv").own_keys(int, replicas=1)

    async def delete(own):
        with trio.move_on_after(JOURNEY / 2):
            await own.delete()

    async with open_nodes("a", "b") as (a, _b):
        key = key_of(a)
        await a.ownership.run(owned, key, add, access="once")
        await a.ownership.run(owned, key, delete)
        await trio.sleep(owned.idle + 1)  # the closing of the key hands off what has no commit
        assert await a.ownership.run(owned, key, read) == 0


async def test_a_durable_read_sees_the_write_of_the_other_side_of_a_partition(cluster):
    counters = DurableCounters(reminders=False)
    one, other = await cluster.start(2, counters.service, profile=QUICK, gradual=False)
    with cluster.partition(one, other):
        await trio.sleep(30)
        assert await one.node.call(counters.add, "k") == 1
        assert await other.node.call(counters.add, "k") == 2
        assert await one.node.call(counters.peek, "k") == 1  # it has confirmed=False
        assert await one.node.call(counters.read, "k") == 2


async def test_the_state_that_a_durable_error_shows_survives_a_power_cut(cluster):
    app = Service("counter")
    counts = app.own_keys(int, durable=True)

    @app.on("refuse")
    async def refuse(request: Request) -> None:
        own = counts.of(request)
        own.state += 1
        raise ValueError(f"refusal {own.state}")

    (one,) = await cluster.start(1, app)
    with pytest.raises(ValueError, match="refusal 1"):
        await one.node.call(refuse, "k")
    await cluster.power_cut()
    with pytest.raises(ValueError, match="refusal 2"):
        await one.node.call(refuse, "k")
