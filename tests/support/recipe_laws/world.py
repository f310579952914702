"""A simulated cluster with any of the recipes, in which nothing may be left at the end."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from swimring import Reminder, Request, Service
from swimring.client import connect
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

IDLE_GAUGES = "subscribers", "holders", "waiting", "loads", "present", "watchers", "running", "running_steps"


class World:
    """One service of each recipe.

    Attributes:
        me: the caller under test, a node or a client.
        other: a node that looks at the effects, and is never disturbed.
        effects: how often jobs, steps, checks and reminders have run.
        source: by key, the rows behind the cache.
        inside: the function that `run_inside`, a transaction of the store and the job call.
    """

    def __init__(self, cluster, *, durable):
        self.cluster = cluster
        self.me = self.other = self.inside = None
        self.effects = Counter()
        self.source = Counter()
        self.locks = Locks("locks", durable=durable)
        self.news = Topics("news", int, keep=50, durable=durable)
        self.kv = KeyValue("kv", int, durable=durable)
        self.sets = Sets("sets", str, durable=durable)
        self.scores = SortedSets("scores", str, durable=durable)
        self.room = Presence("room", int)
        self.registry = Registry("registry")
        self.cache = Cache("cache", int, load=self._load, fresh_for=3600, near_for=600)
        self.jobs = Schedule("jobs", durable=durable)
        self._declare_workflows()
        self._declare_app(durable=durable)

        @self.kv.on("transact")
        async def transact(request: Request) -> None:
            await self.inside(self.kv.of(request))

        @self.jobs.run("job", every=10**7)
        async def job(run: Run) -> None:
            if self.inside is not None:
                await self.inside(run)
            self.effects["job"] += 1

        self.transact = transact

    async def _load(self, key: str) -> int:
        value = self.source[key]
        await trio.sleep(0.002)
        return value

    def _declare_workflows(self):
        self.flows = Workflows("flows", tries=1)
        self.go = self.flows.signal("go", int)

        async def effect(step: Step) -> None:
            if self.source[step.run_id]:
                raise ConnectionError
            self.effects[step.run_id] += 1

        @self.flows.workflow("flow")
        async def flow(run: WorkflowRun) -> int:
            """Return the sum of the signals before the first 0. The run is stuck if `source` has its id."""
            await run.step(effect)
            total = 0
            while value := await run.wait(self.go):
                total += value
            return total

        self.flow = flow

    def _declare_app(self, *, durable):
        self.app = Service("app")
        keys = self.app.own_keys(int, durable=durable, replicas=1)

        async def order(request: Request) -> None:
            keys.of(request).state += 1
            await keys.of(request).remind("ship", after=0.05)

        @keys.on_reminder("ship", once=False)
        async def ship(request: Request, reminder: Reminder) -> None:
            self.effects[request.key] += 1

        async def read(request: Request) -> int:
            return keys.of(request).state

        async def take_turns(request: Request) -> None:
            own = keys.of(request)
            own.changes()
            for _ in range(2):
                async with own.turn():
                    own.state += 1
                    await own.checkpoint()

        async def run_inside(request: Request) -> None:
            await self.inside(request.node)

        self.order = self.app.on("order", once=False)(order)
        self.order_once = self.app.on("order_once", once=True)(order)
        self.read = self.app.on("read", idempotent=True)(read)
        self.take_turns = self.app.on("take_turns", once=False)(take_turns)
        self.run_inside = self.app.on("run_inside")(run_inside)


@asynccontextmanager
async def open_world(cluster, *services, caller, durable=False):
    """Start three nodes with the services that have these names."""
    world = World(cluster, durable=durable)
    first, *world.victims = await cluster.start(3, *(getattr(world, name) for name in services))
    await cluster.settled()
    world.other = first.node
    async with AsyncExitStack() as stack:
        world.me = first.node if caller == "node" else await stack.enter_async_context(connect("n1:7979"))
        yield world
    await cluster.nothing_left(after=3)
    for one in cluster.running:
        for service, gauges in one.node.statistics().gauges.items():
            assert not any(map(gauges.get, IDLE_GAUGES)), f"left in {service}: {gauges}"


async def enter(block, seconds=0.0):
    async with block:
        await trio.sleep(seconds)


async def first_item(block):
    async with block as items:
        return await anext(items)


async def last_item(items, seconds):
    """Return the last of the ``items`` that arrive within ``seconds``."""
    found = []
    with trio.move_on_after(seconds):
        while True:
            found.append(await anext(items))
    return found[-1]
