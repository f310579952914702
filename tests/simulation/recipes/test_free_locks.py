"""A free lock takes two plain calls, and its caller overtakes no other."""

import pytest
import trio

from swimring.client import connect
from swimring.recipes import Locks


def noting(commands):
    async def note(request, call_next):
        commands.append(request.message["cmd"])
        return await call_next(request)

    return note


@pytest.mark.parametrize("place", [{"replicas": 1}, {"durable": True}], ids=str)
async def test_a_free_lock_takes_two_calls_also_after_its_key_was_closed(cluster, place):
    locks, commands, fences = Locks("locks", **place), [], []
    (owner,) = await cluster.start(1, locks, middleware=[noting(commands)])
    for pause in 0, 3_600, 0:
        async with locks.hold(owner.node, "door") as lock:
            fences.append(lock.fence.number)
        await trio.sleep(pause)
    assert commands == ["swimring.take", "release"] * 3
    assert fences == sorted(set(fences))


async def test_a_newcomer_does_not_get_a_free_lock_at_once_while_a_caller_with_a_ticket_is_on_its_way(cluster):
    locks, order = Locks("locks", replicas=0), []

    async def delay_the_queue(request, call_next):
        await trio.sleep(1 if request.message["cmd"] == "acquire" else 0)
        return await call_next(request)

    async def hold(name):
        async with locks.hold(owner.node, "door"):
            order.append(name)

    (owner,) = await cluster.start(1, locks, middleware=[delay_the_queue])
    async with trio.open_nursery() as nursery:
        async with locks.hold(owner.node, "door"):
            nursery.start_soon(hold, "waiter")
            await trio.sleep(0.5)
        await hold("newcomer")
    assert order == ["waiter", "newcomer"]


async def test_a_caller_that_leaves_before_the_grant_arrives_releases_it(cluster):
    locks = Locks("locks", replicas=0)

    async def hold_back_the_grant(request, call_next):
        answer = await call_next(request)
        await trio.sleep(5 if request.message["cmd"] == "swimring.take" else 0)
        return answer

    (owner,) = await cluster.start(1, locks, middleware=[hold_back_the_grant])
    with trio.move_on_after(1):
        async with locks.hold(owner.node, "door"):
            pytest.fail("the grant has arrived")
    await trio.sleep(0.1)
    assert await locks.holders(owner.node, "door") == []


@pytest.mark.parametrize("place", [{"replicas": 1}, {"durable": True}], ids=str)
async def test_a_worker_that_is_stopped_before_the_grant_arrives_leaves_the_lock_free(cluster, place):
    locks, stop = Locks("locks", **place), trio.CancelScope()

    async def stop_at_the_grant(request, call_next):
        answer = await call_next(request)
        if request.message["cmd"] == "swimring.take":
            stop.cancel()
        return answer

    (owner,) = await cluster.start(1, locks, middleware=[stop_at_the_grant])
    with stop:
        async with connect(str(owner.node.me.address)) as worker, locks.hold(worker, "door"):
            pytest.fail("the grant has arrived")
    await trio.sleep(1)
    assert await locks.holders(owner.node, "door") == []


async def test_a_repeated_call_finds_its_grant(cluster):
    locks = Locks("locks", replicas=0)
    (owner,) = await cluster.start(1, locks)
    first, other, repeated = [await owner.node.call(locks._take, "pool", claim, 3) for claim in (-1, -2, -1)]
    assert first == repeated != other
    assert await locks.holders(owner.node, "pool") == [first, other]
