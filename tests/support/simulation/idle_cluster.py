"""Three nodes with every recipe, and a client, that have nothing to do; and a count of the steps of their tasks."""

import math
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from swimring.client import connect
from swimring.recipes import (
    Cache,
    KeyValue,
    Locks,
    Presence,
    Registry,
    Schedule,
    Sets,
    SortedSets,
    Topics,
    Workflows,
)

DAY = 86_400
YEAR = 365 * DAY


class Steps(trio.abc.Instrument):
    """Counts the steps of all tasks, and cancels ``scope`` when there are more than ``most``."""

    def __init__(self, scope, most):
        self.count, self._scope, self._most = 0, scope, most

    def before_task_step(self, task):
        self.count += 1
        if self.count > self._most:
            self._scope.cancel()


async def steps_of_sleep(seconds, *, most=math.inf):
    """Sleep, and return how many steps all tasks take meanwhile; give up after ``most``."""
    with trio.CancelScope() as scope:
        trio.lowlevel.add_instrument(steps := Steps(scope, most))
        await trio.sleep(seconds)
    trio.lowlevel.remove_instrument(steps)
    return steps.count


@asynccontextmanager
async def every_recipe(cluster):
    """Start the nodes, and keep all that can stay open: locks, a waiter, a step, watches and a subscription.

    The end of the block checks that all of it still works.
    """

    async def load(key):
        return len(key)

    cache = Cache("cache", int, load=load, fresh_for=60, near_for=5)
    store, rows = KeyValue("store", int, replicas=1), KeyValue("rows", int, durable=True)
    locks, durable_locks = Locks("locks", replicas=1), Locks("durable_locks", durable=True)
    presence, registry, topics = Presence("presence", str), Registry("registry"), Topics("topics", int, keep=5)
    sets, scores, jobs = (
        Sets("sets", int, replicas=1),
        SortedSets("scores", str, replicas=1),
        Schedule("jobs", replicas=1),
    )
    flows, go_on, second_holders = Workflows("flows", step_within=100 * YEAR), trio.Event(), []

    async def stand_by(step) -> None:
        await go_on.wait()

    @flows.workflow("wait")
    async def wait(run) -> int:
        await run.step(stand_by)
        return 7

    async def hold(node):
        async with locks.hold(node, "leader"):
            second_holders.append(node)

    services = cache, store, rows, locks, durable_locks, presence, registry, topics, sets, scores, jobs, flows
    nodes = await cluster.start(3, *services)
    await cluster.settled()
    node = nodes[0].node
    async with connect("n1:7979", cluster=cluster.name) as client, trio.open_nursery() as nursery:
        for kept in (store, rows):
            await kept.put(client, "a", 1)
        await sets.add(client, "a", 1)
        await scores.add(client, "a", {"ada": 1.0})
        await cache.get(node, "a")
        await wait.start(client, "a")
        async with AsyncExitStack() as blocks:
            enter = blocks.enter_async_context
            await enter(locks.hold(client, "leader"))
            await enter(durable_locks.hold(node, "leader"))
            nursery.start_soon(hold, nodes[1].node)
            await enter(presence.join(client, "hall", "ada", "Ada"))
            await enter(presence.watch(node, "hall"))
            await enter(registry.announce(node, "mail", "mail.example:25"))
            values = await enter(rows.watch(client, "a"))
            messages = await enter(topics.subscribe(client, "news/#"))
            assert await anext(values) == 1
            yield nodes
            await rows.put(node, "a", 2)
            await topics.publish(node, "news/a", 3)
            go_on.set()
            assert (await anext(values), (await anext(messages)).payload, await wait.result(node, "a")) == (2, 3, 7)
            assert (await store.get(node, "a"), await sets.members(node, "a")) == (1, {1})
            assert await presence.people(node, "hall") == {"ada": "Ada"}
            assert [one.address for one in await registry.find(client, "mail")] == ["mail.example:25"]
            assert not second_holders
    assert second_holders
