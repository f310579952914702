"""A node begins while it cannot reach the other, and both serve. Their first meeting counts as a reunion."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from swimring.recipes import LockLost, Locks, Missed, Presence, Registry, Topics
from swimring.testing import open_sim_cluster, run_simulation

NAMES = [f"room{number}" for number in range(6)]
"""So many that each node owns some after the meeting."""


@asynccontextmanager
async def apart(cluster, service):
    [first] = await cluster.start(1, service)
    with cluster.isolate(first):
        [second] = await cluster.start(1, service, expect=1)
        yield first.node, second.node
        await trio.sleep(1)
    await cluster.settled()
    await trio.sleep(10)


def simulate(scenario, seed):
    async def main():
        async with open_sim_cluster(rules=()) as cluster, AsyncExitStack() as stack:
            await scenario(cluster, stack)

    run_simulation(main, seed=seed)


@pytest.mark.loses_data_on_purpose
def test_a_listener_gets_the_messages_of_the_other_side_or_a_gap(seed):
    news = Topics("news", str)

    async def scenario(cluster, stack):
        async with apart(cluster, news) as (first, second):
            listeners = {name: await stack.enter_async_context(news.subscribe(second, name)) for name in NAMES}
            for name in NAMES:
                await news.publish(first, name, "there")
                await news.publish(second, name, "here")
        for name, messages in listeners.items():
            await news.publish(first, name, "end")
            got = []
            while "end" not in got:
                message = await anext(messages)
                got.append("gap" if isinstance(message, Missed) else message.payload)
            assert "gap" in got or "there" in got, (name, got)

    simulate(scenario, seed)


@pytest.mark.loses_data_on_purpose
def test_presence_and_its_watchers_show_the_people_of_both_sides(seed):
    rooms = Presence("rooms", int)

    async def scenario(cluster, stack):
        async with apart(cluster, rooms) as nodes:
            watches = [await stack.enter_async_context(rooms.watch(node, name)) for node in nodes for name in NAMES]
            for name in NAMES:
                for node in nodes:
                    await stack.enter_async_context(rooms.join(node, name, node.name, 1))
        both = {node.name: 1 for node in nodes}
        assert [await rooms.people(node, name) for node in nodes for name in NAMES] == [both] * 2 * len(NAMES)
        with trio.fail_after(1):
            for watch in watches:
                while (await anext(watch)).present != both:
                    pass

    simulate(scenario, seed)


@pytest.mark.loses_data_on_purpose
def test_the_registry_has_the_instances_of_both_sides(seed):
    registry = Registry("registry")

    async def scenario(cluster, stack):
        async with apart(cluster, registry) as nodes:
            for name in NAMES:
                for node in nodes:
                    await stack.enter_async_context(registry.announce(node, name, f"{node.name}:80"))
                    assert len(await registry.find(node, name)) == 1
        assert {len(await registry.find(node, name)) for node in nodes for name in NAMES} == {2}

    simulate(scenario, seed)


@pytest.mark.loses_data_on_purpose
def test_one_of_the_two_holders_of_a_lock_loses_it(seed):
    locks = Locks("locks", replicas=1)
    holders = []

    async def hold(node, name, task_status):
        try:
            async with locks.hold(node, name):
                holders.append(name)
                task_status.started()
                await trio.sleep_forever()
        except LockLost:
            holders.remove(name)

    async def scenario(cluster, _stack):
        async with trio.open_nursery() as nursery:
            async with apart(cluster, locks) as nodes:
                for name in NAMES:
                    for node in nodes:
                        await nursery.start(hold, node, name)
            assert sorted(holders) == NAMES
            nursery.cancel_scope.cancel()

    simulate(scenario, seed)


@pytest.mark.parametrize("gradual", [True, False])
async def test_an_ordinary_join_or_restart_is_no_reunion(cluster, gradual):
    news = Topics("news", str)
    nodes = list(await cluster.start(2, news, gradual=gradual))
    for name in NAMES:
        await news.publish(nodes[0].node, name, "a")
    await cluster.settled()
    nodes += await cluster.start(3, news, gradual=gradual)
    await cluster.settled()
    await nodes[1].drain()
    await nodes[1].restart()
    await cluster.settled()
    assert [one.node.partition_ended for one in nodes] == [None] * 5
