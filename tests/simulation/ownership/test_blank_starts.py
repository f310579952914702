"""A node that cannot reach the holders of a state does not begin that key from nothing, and the others go on."""

from contextlib import nullcontext, suppress

import pytest
import trio

from swimring import CallError, StateUnavailable, open_node
from swimring.recipes import KeyValue, Locks
from swimring.testing import open_simulated_network, run_simulation

KEYS = [f"k{number}" for number in range(20)]
likes = KeyValue("likes", int, replicas=1)


async def start_counting(cluster, count, **settings):
    machines = await cluster.start(count, likes, **settings)
    await cluster.settled()
    await likes.put_many(machines[0].node, dict.fromkeys(KEYS, 1000))
    return machines


async def try_to_add(node, store=likes):
    """Add 1 to each key, and return the keys that have taken it."""
    added = set()

    async def add(key):
        with suppress(CallError), trio.move_on_after(3):
            await store.add(node, key)
            added.add(key)

    async with trio.open_nursery() as nursery:
        for key in KEYS:
            nursery.start_soon(add, key)
    return added


async def least_count(node):
    return min((await likes.get_many(node, KEYS)).values())


@pytest.mark.parametrize(("count", "cut_off"), [(3, 1), (5, 2), (10, 1)])
async def test_the_smaller_side_of_a_partition_replaces_no_count(cluster, count, cut_off):
    machines = await start_counting(cluster, count)
    with cluster.partition(machines[:cut_off], machines[cut_off:]):
        for _ in range(15):  # also while it is still declaring the others dead
            await trio.sleep(10)
            added = await try_to_add(machines[0].node)
        assert 0 < len(added) < len(KEYS)
    await cluster.settled()
    assert await least_count(machines[-1].node) >= 1000


async def test_a_partition_some_minutes_after_other_deaths_replaces_no_count(cluster):
    first, second, third, *others = await start_counting(cluster, 5)
    for machine in others:
        machine.crash()
        await trio.sleep(100)
    with cluster.isolate(first):
        await trio.sleep(100)
        await try_to_add(first.node)
    await cluster.settled()
    assert await least_count(second.node) == await least_count(third.node) == 1000


@pytest.mark.parametrize("remedy", ["evict", "restart", "replace"])
async def test_the_refusal_names_the_lost_nodes_and_ends_with_their_eviction_or_return(cluster, remedy):
    last, *lost = await start_counting(cluster, 3)
    for machine in lost:
        machine.crash()
    await trio.sleep(30)
    refused = min(set(KEYS) - await try_to_add(last.node))
    with pytest.raises(StateUnavailable, match=r"only n\d and n\d can have .* `swimring evict NODE`"):
        await likes.add(last.node.within(1.5), refused)
    for machine in lost:
        match remedy:
            case "evict":
                await last.node.evict(machine.name)
            case "restart":
                await machine.restart()
            case "replace":
                await cluster.start(1, likes)
    await trio.sleep(5)
    assert await try_to_add(last.node) == set(KEYS)


async def test_the_majority_and_its_newcomers_go_on_after_many_deaths(cluster):
    first, *others = await start_counting(cluster, 5)
    for _ in range(3):
        others.pop(0).crash()
        others.pop(0).crash()
        await trio.sleep(100)
        assert await try_to_add(first.node) == set(KEYS)
        others += await cluster.start(2, likes)
    await cluster.settled()
    await likes.put_many(others[-1].node, {f"new {key}": 1 for key in KEYS})


async def test_locks_and_caches_go_on_at_the_last_node(cluster):
    locks, cache = Locks("locks", replicas=1), KeyValue("cache", int, evict=True, forget_after=600)
    last, *lost = await cluster.start(3, locks, cache)
    await cluster.settled()
    for machine in lost:
        machine.crash()
    await trio.sleep(30)
    assert await try_to_add(last.node, cache) == set(KEYS)
    for key in KEYS:
        async with locks.hold(last.node.within(5), key):
            pass


async def test_a_node_that_restarts_in_a_partition_waits_for_its_seeds(cluster, caplog):
    first, _, last = await start_counting(cluster, 3)
    last.crash()
    await cluster.settled()

    async def restart():
        await try_to_add(await last.restart())

    async with trio.open_nursery() as nursery:
        with cluster.isolate(last):
            nursery.start_soon(restart)
            await trio.sleep(100)
    assert await least_count(first.node) == 1001
    assert caplog.text.count("To start alone, pass --expect 1") == 1


async def test_with_expect_1_a_node_starts_beside_silent_seeds(cluster):
    *others, last = await cluster.start(3, likes, expect=1)
    for machine in others:
        machine.freeze()
    last.crash()
    with trio.fail_after(60):
        assert await likes.add(await last.restart(), "k") == 1


def count_started_workers(ports, seed, *, join, is_cut_off=False, **settings):
    """Start workers on one machine together, and return how many serve after two minutes."""
    started = []

    async def run_worker(network, port):
        seeds = [f"a:{other}" for other in ports if other != port] + join
        own = {"name": f"a{port}", "listen": f"0.0.0.0:{port}", "advertise": f"a:{port}", "join": seeds}
        alike = {"network": network.at("a"), "host": network.host("a"), "profile": "lan", "insecure": True}
        async with open_node(likes, **own, **alike, **settings):
            started.append(port)
            await trio.sleep_forever()

    async def scenario():
        async with open_simulated_network() as network, trio.open_nursery() as nursery:
            network.at("far")
            network.set_name("both-kinds", "2001:db8::1", "a")
            with network.partition("a", "far") if is_cut_off else nullcontext():
                for port in ports:
                    nursery.start_soon(run_worker, network, port)
                await trio.sleep(120)
                nursery.cancel_scope.cancel()

    run_simulation(scenario, seed=seed)
    return len(started)


def test_the_workers_of_one_machine_wait_for_a_silent_seed_together(seed):
    assert count_started_workers([7001, 7002], seed, join=["far:7001"], is_cut_off=True) == 0
    assert count_started_workers([7001, 7002], seed, join=["far:7001"], is_cut_off=True, expect=1) == 2


@pytest.mark.parametrize("ports", [[7001], [7001, 7002]], ids=["one", "two"])
@pytest.mark.parametrize("name", ["a", "both-kinds", "pod-that-does-not-resolve"])
def test_a_machine_starts_whose_seeds_are_itself_or_do_not_resolve(ports, name, seed):
    assert count_started_workers(ports, seed, join=[f"{name}:7001"]) == len(ports)
