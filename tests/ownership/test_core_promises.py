"""One short test for each rule on which a guarantee rests. The simulations try the same rules under many schedules."""

from collections.abc import AsyncIterator
from functools import partial

import pytest
import trio

from swimring import Channel, HandlerFailed, OwnershipLost, Request, Service
from swimring.calls import note_version
from swimring.identity import CallId, Fence
from swimring.state import StateCopy
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.durable_counters import DurableCounters
from tests.support.state.ownership_nodes import JOURNEY, PausingHost, open_nodes


def key_of(one):
    keys = (f"k{number}" for number in range(100))
    return next(key for key in keys if one.rings.owner("kv", key.encode()).name == one.name)


def assign_keys(nodes, *, to):
    """Let all ``nodes`` take one of them for the owner of every key."""
    for one in nodes:
        one.believe(**{other.name: int(other is to) for other in nodes})


async def read(own):
    return own.state


async def add(own):
    own.state += 1
    return own.state


async def refuse(own):
    raise ValueError(f"refused at {own.state}")


@pytest.mark.parametrize("raises", [False, True])
async def test_neither_a_result_nor_an_error_leaves_under_a_void_lease(autojump_clock, raises):
    async def read_late(own):
        a.ownership._leases.supersede(("kv", b"k"), Fence(own.fence.number + 1, "b"))
        if raises:
            raise ValueError(own.state)
        return own.state

    async with open_nodes("a") as (a,):
        with pytest.raises(OwnershipLost):
            await a.ownership.run(Service("kv").own_keys(int, replicas=0), "k", read_late)


async def test_no_item_leaves_under_a_void_lease(cluster):
    app = Service("kv")
    app.own_keys(int, replicas=0)

    @app.on("talk")
    async def talk(channel: Channel[str, str]) -> None:
        with trio.CancelScope(shield=True):
            one.node.ownership._leases.supersede(("kv", b"k"), Fence(channel.request.own.fence.number + 1, "b"))
            await channel.send("stale")
            await trio.sleep(1)

    (one,) = await cluster.start(1, app)
    with pytest.raises(OwnershipLost):
        async with one.node.open(talk, "k") as call:
            assert await anext(call) != "stale"


async def test_a_running_call_finishes_in_a_move_and_its_change_needs_no_checkpoint(autojump_clock):
    owned = Service("kv").own_keys(int, replicas=0)

    async def add_during_a_move(own):
        assign_keys(nodes, to=b)
        await trio.sleep(0.9 * owned.options.budget)
        return await add(own)

    async with open_nodes("a", "b") as nodes:
        a, b = nodes
        assign_keys(nodes, to=a)
        assert await a.ownership.run(owned, "k", add_during_a_move) == 1
        assert await b.ownership.run(owned, "k", read) == 1


async def test_an_owner_that_was_replaced_in_a_pause_answers_with_the_later_state(autojump_clock):
    owned = Service("kv").own_keys(int, replicas=0)
    host = PausingHost()
    async with open_nodes("a", "b", hosts={"a": host}) as (a, b):
        assign_keys([a, b], to=a)
        assert await a.ownership.run(owned, "k", read) == 0
        assign_keys([b], to=b)
        await b.ownership.run(owned, "k", add, access="once")
        assign_keys([a, b], to=a)
        host.paused += 15
        assert await a.ownership.run(owned, "k", read) == 1


async def test_a_read_brings_the_only_copy_to_a_replica_first_and_counts_as_no_write(autojump_clock):
    owned = Service("kv").own_keys(int, replicas=1)
    async with open_nodes("a", "b") as (a, b):
        key = key_of(a)
        state_key = "kv", key.encode()
        left = StateCopy(state_key=state_key, fence=Fence(7, "crashed"), sequence=1, replicas=1, state=owned.dump(5))
        a.ownership.store.put(left)
        assert await a.ownership.run(owned, key, read) == 5
        assert b.ownership.store.get(state_key).state == left.state
        assert a.ownership.store.get(state_key).last_write == left.last_write  # which decides after a partition


async def test_an_answer_waits_until_its_state_is_on_the_replica(autojump_clock):
    owned = Service("kv").own_keys(int, replicas=1)
    async with open_nodes("a", "b") as (a, b):
        key = key_of(a)
        for count in 1, 2:
            assert await a.ownership.run(owned, key, add, access="once") == count
            assert b.ownership.store.get(("kv", key.encode())).state == owned.dump(count)


async def test_the_error_of_a_call_with_once_waits_until_its_state_is_on_the_replica(autojump_clock):
    owned = Service("kv").own_keys(int, replicas=1)
    added = trio.Event()

    async def add_and_notify(own):
        await add(own)
        added.set()

    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        key = key_of(a)
        nursery.start_soon(a.ownership.run, owned, key, add_and_notify)
        await added.wait()
        with pytest.raises(ValueError, match="refused at 1"):
            await a.ownership.run(owned, key, refuse, access="once")
        assert b.ownership.store.get(("kv", key.encode())).state == owned.dump(1)


async def test_a_first_attempt_has_no_effect_after_its_repetition_has_raised(autojump_clock):
    async with open_nodes("a") as (a,):
        run = partial(a.ownership.run, Service("kv").own_keys(int, replicas=0), "k")
        with pytest.raises(ValueError, match="refused at 0"):
            await run(refuse, access="once", call_id=CallId(caller=b"a caller", number=1, age=1.0))
        with pytest.raises((ValueError, HandlerFailed), match="refused at 0"):
            await run(add, access="once", call_id=CallId(caller=b"a caller", number=1))
        assert await run(read) == 0


async def test_a_follower_skips_a_state_that_is_older_than_its_last_one(cluster):
    app = Service("kv")

    @app.on("watch", idempotent=True)
    async def watch(request: Request) -> AsyncIterator[int]:
        for write in 2, 1, 3:  # as after a change to an owner that lacks the last write
            note_version((7, "a", write))
            yield write

    (one,) = await cluster.start(1, app)
    async with one.node.follow(watch, "k") as states:
        assert [await anext(states), await anext(states)] == [2, 3]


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

    @app.on("refuse", once=False)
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
