"""One plain test for each recipe, and for examples/mesh. They are written for ``pytest --swimring-explore``."""

import importlib
import sys

import pytest
import trio

from swimring.recipes import (
    Cache,
    KeyValue,
    Locks,
    Presence,
    Registry,
    Run,
    Schedule,
    Sets,
    SortedSets,
    Step,
    Topics,
    WorkflowRun,
    Workflows,
)
from tests.support.suite.pytest_process import ROOT


async def start(cluster, *services):
    nodes = await cluster.start(3, *services)
    await cluster.settled()
    return nodes[0].node


@pytest.mark.parametrize("durable", [True, False])
async def test_key_value(cluster, durable):
    store = KeyValue("store", int, durable=durable)
    node = await start(cluster, store)
    version = await store.put(node, "a", 1)
    await store.put(node, "a", 2, expect=version)
    assert await store.add(node, "a") == 3
    assert [key async for key in store.keys(node)] == ["a"]
    assert await store.delete(node, "a")
    assert await store.get(node, "a") is None


async def test_cache(cluster):
    prices = {"tea": 1}

    async def load(node, key):
        price = prices[key]
        await trio.sleep(0.01)
        return price

    cache = Cache("prices", int, load=load, fresh_for=3_600)
    node = await start(cluster, cache)
    assert await cache.get(node, "tea") == 1
    prices["tea"] = 2
    await cache.invalidate(node, "tea")
    await trio.sleep(1)
    assert await cache.get(node, "tea") == 2


async def test_sets(cluster):
    sets = Sets("sets", str, durable=True)
    node = await start(cluster, sets)
    assert await sets.add(node, "tags", "a", "b") == 2
    assert await sets.remove(node, "tags", "a") == 1
    assert await sets.members(node, "tags") == {"b"}


async def test_sorted_sets(cluster):
    scores = SortedSets("scores", str, durable=True)
    node = await start(cluster, scores)
    assert await scores.add(node, "game", {"ada": 1, "bob": 2}) == 2
    assert await scores.increment(node, "game", "ada", 2) == 3
    assert await scores.top(node, "game", 2) == [("ada", 3), ("bob", 2)]


async def test_topics(cluster):
    topics = Topics("topics", int, keep=10, durable=True)
    node = await start(cluster, topics)
    await topics.publish(node, "room/1", 1)
    async with topics.subscribe(node, "room/1", last=10) as messages:
        await topics.publish(node, "room/1", 2)
        await topics.publish(node, "room/1", 3)
        assert [(await anext(messages)).payload for _ in range(3)] == [1, 2, 3]


async def test_presence(cluster):
    presence = Presence("presence", str)
    node = await start(cluster, presence)
    async with presence.join(node, "lobby", "ada", "typing"):
        await trio.sleep(1)
        assert await presence.people(node, "lobby") == {"ada": "typing"}
    await trio.sleep(1)
    assert await presence.people(node, "lobby") == {}


async def test_registry(cluster):
    registry = Registry("registry")
    node = await start(cluster, registry)
    async with registry.announce(node, "db", "10.0.0.1:5432"):
        await trio.sleep(1)
        assert len(await registry.find(node, "db")) == 1
    await trio.sleep(1)
    assert await registry.find(node, "db") == []


async def test_locks(cluster):
    locks = Locks("locks", durable=True)
    node = await start(cluster, locks)
    fences = []

    async def hold():
        async with locks.hold(node, "report") as lock:
            fences.append(lock.fence)
            await trio.sleep(0.5)
            assert fences[-1] == lock.fence

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hold)
        nursery.start_soon(hold)
    assert fences[0] < fences[1]
    await trio.sleep(1)
    assert await locks.holders(node, "report") == []


async def test_schedule(cluster):
    jobs = Schedule("jobs", durable=True)

    @jobs.run("report", every=365 * 86_400)
    async def report(run: Run) -> None:
        await trio.sleep(0.01)
        await run.save("written")

    node = await start(cluster, jobs)
    await jobs.start(node, "report")
    await trio.sleep(1)
    status = await jobs.status(node, "report")
    assert (status.running, status.last.error) == (None, "")


async def test_workflows(cluster):
    orders = Workflows("orders")
    approved = orders.signal("approved", int)
    charges = {}

    async def charge(step: Step, cents: int) -> int:
        charges[step.id] = cents
        await trio.sleep(0.01)
        return cents

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> int:
        return await run.step(charge, await run.wait(approved))

    node = await start(cluster, orders)
    await purchase.start(node, "order")
    await approved.send(node, "order", 100)
    assert await purchase.result(node, "order") == 100
    assert [*charges.values()] == [100]


@pytest.fixture(scope="module")
def mesh():
    """Import the three teams, and leave none of their common names to other tests."""
    teams = "inventory", "orders", "search"
    with pytest.MonkeyPatch.context() as patch:
        for team in teams:
            patch.syspath_prepend(ROOT / "examples" / "mesh" / team)
            patch.syspath_prepend(ROOT / "examples" / "mesh" / team / "api")
            for name in team, f"{team}_api":
                patch.setitem(sys.modules, name, None)
                del sys.modules[name]
        yield [importlib.import_module(team) for team in teams]


async def test_mesh(cluster, mesh):
    inventory, orders, search = mesh
    node = await start(cluster, inventory.app, orders.app, search.app)
    await node.call(inventory.add, "coffee", 5)
    assert (await node.call(orders.place, "c1", "coffee", 2)).number == 1
    assert await node.call(search.find, None, "coffee") == [search.Hit("coffee", on_hand=3)]
