"""Recipes that a handler uses, for ``pytest --swimring-explore``: it fails and delays only the calls of services."""

import trio

from swimring import Request, Service
from swimring.recipes import (
    KeyValue,
    Locks,
    Presence,
    Registry,
    Run,
    Schedule,
    Sets,
    SortedSets,
    Topics,
    WorkflowRun,
    Workflows,
)


async def start(cluster, handler, *recipes):
    """Return a node, and the endpoint of ``handler``. An exploration repeats its call if a fault fails it."""
    app = Service("app")
    endpoint = app.on("use", idempotent=True)(handler)
    return (await cluster.start(1, app, *recipes))[0].node, endpoint


async def test_named_changes_count_once(cluster):
    games = KeyValue("games", int, durable=True)
    players = Sets("players", str, durable=True)
    scores = SortedSets("scores", str, durable=True)

    async def win(request: Request) -> None:
        await games.add(request.node.repeated_as("game"), "chess")
        await players.add(request.node, "chess", "ada")
        await scores.increment(request.node.repeated_as("score"), "chess", "ada", 2)

    node, use = await start(cluster, win, games, players, scores)
    await node.call(use, "ada")
    assert await games.get(node, "chess") == 1
    assert await players.members(node, "chess") == {"ada"}
    assert await scores.top(node, "chess", 2) == [("ada", 2)]


async def test_a_subscriber_gets_each_message_once(cluster):
    topics = Topics("topics", int, keep=10, durable=True)

    async def echo(request: Request) -> list[int]:
        async with topics.subscribe(request.node, "room", last=10) as messages:
            await topics.publish(request.node.repeated_as("second"), "room", 2)
            return [(await anext(messages)).payload for _ in range(2)]

    node, use = await start(cluster, echo, topics)
    await topics.publish(node, "room", 1)
    assert await node.call(use, "ada") == [1, 2]
    await topics.publish(node, "room", 3)
    async with topics.subscribe(node, "room", last=10) as messages:
        assert [(await anext(messages)).payload for _ in range(3)] == [1, 2, 3]


async def test_blocks_leave_no_entry_behind(cluster):
    presence = Presence("presence", str)
    registry = Registry("registry")

    async def visit(request: Request) -> None:
        async with (
            presence.join(request.node, "lobby", "ada", "typing"),
            registry.announce(request.node, "db", "10.0.0.1:5432"),
        ):
            await trio.sleep(0.1)

    node, use = await start(cluster, visit, presence, registry)
    await node.call(use, "ada")
    await trio.sleep(1)
    assert await presence.people(node, "lobby") == {}
    assert await registry.find(node, "db") == []


async def test_each_holder_of_a_lock_has_its_own_fence(cluster):
    locks = Locks("locks", lease=5, durable=True)
    fences = []

    async def hold(request: Request) -> None:
        async with locks.hold(request.node, "report") as lock:
            fences.append(lock.fence)
            await trio.sleep(0.1)

    node, use = await start(cluster, hold, locks)
    await node.call(use, "ada")
    await node.call(use, "bob")
    assert len(set(fences)) == len(fences) >= 2
    if await locks.holders(node, "report"):  # if a restart has cut off the release, the new owner waits for one lease
        await trio.sleep(10)
        assert await locks.holders(node, "report") == []


async def test_a_workflow_and_a_job_are_started(cluster):
    orders = Workflows("orders")
    approved = orders.signal("approved", int)
    jobs = Schedule("jobs", durable=True)
    reports = []

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> int:
        return await run.wait(approved)

    @jobs.run("report", every=365 * 86_400)
    async def report(run: Run) -> None:
        reports.append(run.due)

    async def buy(request: Request) -> None:
        await purchase.start(request.node, "order")
        await approved.send(request.node.repeated_as("approval"), "order", 100)
        await jobs.start(request.node, "report")

    node, use = await start(cluster, buy, orders, jobs)
    await node.call(use, "ada")
    await trio.sleep(1)
    assert await purchase.result(node, "order") == 100
    assert reports
