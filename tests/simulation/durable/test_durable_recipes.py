"""Recipes with ``durable=True`` outlast a power cut, and have one state in a partition."""

from __future__ import annotations

import itertools
from contextlib import suppress

import pytest
import trio

from swimring import CallError, NodeClosed, StateUnavailable
from swimring.recipes import Conflict, KeyValue, LockLost, Locks, Message, Schedule, Sets, SortedSets, Topics
from swimring.testing import also_on_kill, current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK


async def test_values_sets_and_retained_messages_outlast_a_power_cut(cluster):
    store, tags = KeyValue("kv", int, durable=True), Sets("tags", str, durable=True)
    best, news = SortedSets("best", str, durable=True), Topics("news", str, keep=1, durable=True)
    first, _ = await cluster.start(2, store, tags, best, news)
    await cluster.settled()
    version = await store.put(first.node, "app/a", 1)
    await store.put(first.node, "app/gone", 1)
    await store.delete(first.node, "app/gone")
    await tags.add(first.node, "post", "trio", "python")
    await best.add(first.node, "game", {"ada": 2, "bob": 1})
    await news.publish(first.node, "a/b/c", "kept")
    await cluster.power_cut(10)
    await cluster.settled()
    node = first.node
    async with store.watch_prefix(node, "app/") as changes:
        assert await anext(changes) == {"app/a": 1}
    with pytest.raises(Conflict):
        await store.put(node, "app/a", 2, expect=0)
    assert await store.put(node, "app/a", 2, expect=version) > version
    assert await tags.members(node, "post") == {"trio", "python"}
    assert await best.top(node, "game", 1) == [("ada", 2)]
    async with news.subscribe(node, "a/b/#", last=1) as messages:
        await news.publish(node, "a/b/c", "new")
        assert [(await anext(messages)).payload for _ in range(2)] == ["kept", "new"]


async def test_a_read_that_is_not_confirmed_does_not_ask_the_storage(cluster):
    store = KeyValue("kv", int, durable=True)
    node = (await cluster.start(1, store))[0].node
    await store.put(node, "a", 1)
    with cluster.storage_away():
        with trio.fail_after(0.1):
            assert await store.get(node, "a", confirmed=False) == 1
        with pytest.raises(StateUnavailable, match="refused"), trio.fail_after(0.1):
            await store.get(node, "a")
        await trio.sleep(1)
        with pytest.raises(StateUnavailable, match="refused"), trio.fail_after(0.1):
            await store.get(node, "a", confirmed=False)


async def hold_in_a_partition(*, durable):
    """Let each node hold one lock in turn; return the moments with two holders, and the fences in their order."""
    locks, rng = Locks("locks", lease=3, durable=durable), dice("locks", current_seed())
    inside, overlaps, fences = set(), [], []

    async def work(node):
        while True:
            with suppress(LockLost, CallError, NodeClosed):
                async with locks.hold(node, "x") as lock:
                    overlaps.extend(trio.current_time() for _ in inside)
                    inside.add(node.name)
                    fences.append(lock.fence.number)
                    with also_on_kill(inside.discard, node.name):
                        await trio.sleep(rng.choice([0.2, 4]))
            await trio.sleep(0.1)

    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(4, locks, beside=work, profile=QUICK)
        await cluster.settled()
        with cluster.partition(nodes[:2], nodes[2:]):
            await trio.sleep(10)
            before = len(fences)
            await trio.sleep(15)
            assert len(fences) > before
        await cluster.settled()
        await cluster.power_cut(1)
        before = len(fences)
        await trio.sleep(10)
        assert len(fences) > before
    return overlaps, fences


@pytest.mark.costly
def test_a_durable_lock_has_one_holder_in_a_partition_and_its_fences_rise(seed):
    overlaps, fences = run_simulation(lambda: hold_in_a_partition(durable=True), seed=seed)
    assert (overlaps, fences) == ([], sorted(set(fences)))


def test_a_lock_in_memory_has_two_holders_in_a_partition():
    assert run_simulation(lambda: hold_in_a_partition(durable=False), seed=0)[0]


async def test_the_lock_of_a_crashed_holder_is_granted_while_both_sides_take_its_key(cluster):
    locks, granted = Locks("locks", lease=5, durable=True), trio.Event()

    async def hold(node):
        async with locks.hold(node, "x"):
            granted.set()

    nodes = await cluster.start(4, locks, profile=QUICK)
    (holder,) = await cluster.start(1, profile=QUICK)
    await cluster.settled()
    with cluster.partition(nodes[:2], [*nodes[2:], holder]):
        await trio.sleep(10)
        async with locks.hold(holder.node, "x"):
            holder.crash()
        async with trio.open_nursery() as nursery:
            for one in (nodes[0], nodes[3]):
                nursery.start_soon(hold, one.node)
                await trio.sleep(1)
            with trio.fail_after(2 * locks.lease):
                await granted.wait()


async def run_in_a_partition(*, durable):
    """Return the time and the attempt of each run of a job."""
    jobs, runs = Schedule("jobs", durable=durable), []

    @jobs.run("poll", every=5)
    async def poll(run):
        runs.append((run.due.timestamp(), run.attempt))

    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(4, jobs, profile=QUICK)
        await cluster.settled()
        with cluster.partition(nodes[:2], nodes[2:]):
            await trio.sleep(60)
        await cluster.settled()
    return runs


@pytest.mark.costly
def test_a_durable_job_runs_on_one_side(seed):
    runs = run_simulation(lambda: run_in_a_partition(durable=True), seed=seed)
    assert len(runs) == len(set(runs)) >= 10


def test_a_job_in_memory_runs_on_both_sides():
    runs = run_simulation(lambda: run_in_a_partition(durable=False), seed=0)
    assert len(runs) > len(set(runs))


async def test_a_durable_job_goes_on_after_a_power_cut(cluster):
    jobs, steps = Schedule("jobs", durable=True), []

    @jobs.run("copy", every=86_400)
    async def copy(run):
        for step in range(run.saved or 0, 4):
            await trio.sleep(1)
            steps.append((step, run.attempt))
            await run.save(step + 1)

    first, _ = await cluster.start(2, jobs)
    await cluster.settled()
    await jobs.start(first.node, "copy")
    await trio.sleep(2.5)
    await cluster.power_cut(5)
    await trio.sleep(60)
    assert [step for step, _ in steps] == [0, 1, 2, 3]
    assert steps[-1][1] > 1
    assert (await jobs.status(first.node, "copy")).last.error == ""


@pytest.mark.costly
async def test_subscribers_on_both_sides_of_a_partition_get_all_messages_in_one_order(cluster):
    news, got, sent = Topics("news", int, durable=True), {}, itertools.count()

    async def subscribe(node, task_status):
        async with news.subscribe(node, "a/b") as messages:
            got[node.name] = []
            task_status.started()
            async for message in messages:
                got[node.name].append(message)

    nodes = await cluster.start(4, news, profile=QUICK)
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        for one in (nodes[0], nodes[3]):
            await nursery.start(subscribe, one.node)
        with cluster.partition(nodes[:2], nodes[2:]):
            await trio.sleep(10)
            for one in nodes * 3:
                await news.publish(one.node, "a/b", next(sent))
                await trio.sleep(0.5)
        await cluster.settled()
        await news.publish(nodes[0].node, "a/b", next(sent))
        await trio.sleep(6)
        nursery.cancel_scope.cancel()
    assert list(got.values()) == [[Message("a/b", number) for number in range(13)]] * 2
