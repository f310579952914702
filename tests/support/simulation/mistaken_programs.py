"""A program for each place in which code of a user runs. It makes a given mistake for the key ``bad``."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import trio

from swimring import Reminder, Request, Service, upgrade
from swimring.recipes import Cache, Schedule, Step, WorkflowRun, Workflows
from swimring.testing.runtime.task_gate import current_host
from tests.support.simulation.supervisor import KILLED_AFTER

BAD = "bad"
GOOD = [f"good {number}" for number in range(6)]


class Mistake:
    def __init__(self, kind, processes):
        self.kind = kind
        self.hosts = set()
        """The machines whose version of the program has it."""
        self.times = 0
        self._processes = processes

    def _applies(self, key):
        return key == BAD and current_host() in self.hosts

    def make_now(self, key):
        """Return 1, or make the mistake. A function without ``await`` hangs by stalling its process."""
        if not self._applies(key):
            return 1
        self.times += 1
        if self.kind == "raises":
            raise RuntimeError("a mistake")
        if self.kind != "unencodable":
            self._processes.stop(current_host(), killed_after=0 if self.kind == "exits" else KILLED_AFTER)
        return object()

    async def make(self, key):
        if not self._applies(key) or self.kind in {"raises", "unencodable"}:
            return self.make_now(key)
        if self.kind == "hangs":
            self.times += 1
        else:
            self.make_now(key)
        return await trio.sleep_forever()


class Place:
    """A service with durable keys. `begin` orders work once, and `result` returns 1 when that work is done."""

    def __init__(self, mistake):
        self.mistake = mistake
        self.app = Service("app")
        self.declare()

    def declare(self, **options):
        self.keys = self.app.own_keys(int, durable=True, **options)

        @self.app.on("work", idempotent=True)
        async def work(request: Request) -> Any:
            return await self.handle(request)

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> int:
            return self.keys.of(request).state

        self.work, self.read = work, read

    async def handle(self, _request):
        return 1

    async def begin(self, node, key):
        """Do nothing: the work of a call is asked for anew each time."""

    async def result(self, node, key):
        return await node.call(self.work, key)

    async def look(self, node, key):
        """Make another, harmless call of the key."""
        await node.call(self.read, key)


class InHandler(Place):
    async def handle(self, request):
        return await self.mistake.make(request.key)


class InStream(Place):
    def declare(self):
        super().declare()

        @self.app.on("items", idempotent=True)
        async def items(request: Request) -> AsyncIterator[Any]:
            yield 0
            await trio.sleep(0.1)
            yield await self.mistake.make(request.key)

        self.items = items

    async def result(self, node, key):
        async with node.open(self.items, key) as items:
            return sum([item async for item in items])


class InInitial(Place):
    def declare(self):
        async def initial(key):
            return await self.mistake.make(key)

        super().declare(initial=initial)

    async def handle(self, request):
        await self.keys.of(request).checkpoint()
        return self.keys.of(request).state


class InMiddleware(Place):
    def declare(self):
        super().declare()

        @self.app.middleware
        async def around(request, call_next):
            made = await self.mistake.make(request.key) if request.message["cmd"] == "work" else 1
            return await call_next(request) if made == 1 else made


class InReminder(Place):
    def declare(self):
        super().declare()

        @self.keys.on_reminder("later")
        async def later(request: Request, _reminder: Reminder) -> None:
            self.keys.of(request).state = await self.mistake.make(request.key)

    async def handle(self, request):
        await self.keys.of(request).remind("later", after=0.5)

    async def begin(self, node, key):
        await node.call(self.work, key)

    async def result(self, node, key):
        return await node.call(self.read, key)


class InUpgrade(Place):
    def declare(self):
        def up(old):
            return {**old, "number": self.mistake.make_now(old["key"])}

        @upgrade(2, up, down=lambda new: new)
        @dataclass
        class State:
            key: str = ""
            number: int = 1

        keys = self.app.own_keys(State, durable=True, idle=0.1)

        @self.app.on("store", idempotent=True)
        async def store(request: Request) -> None:
            keys.of(request).state = State(request.key)
            await keys.of(request).checkpoint()

        @self.app.on("work", idempotent=True)
        async def work(request: Request) -> int:
            await trio.lowlevel.checkpoint()
            return keys.of(request).state.number

        self.store = store
        self.work = self.read = work

    async def begin(self, node, key):
        hosts, self.mistake.hosts = self.mistake.hosts, set()  # an earlier version has stored the state
        await node.call(self.store, key)
        await trio.sleep(0.3)
        self.mistake.hosts = hosts


class InWorkflow(Place):
    def declare(self):
        self.app = Workflows("app", tries=2, step_within=5)

        @self.app.workflow("flow")
        async def flow(run: WorkflowRun, name: str) -> int:
            await run.sleep(0.5)
            return await self.go_on(run, name)

        self.flow = flow

    async def go_on(self, _run, name):
        return await self.mistake.make(name)

    async def begin(self, node, key):
        await self.flow.start(node, key, key)

    async def result(self, node, key):
        return (await self.app.status(node, key)).status == "done" and await self.flow.result(node, key)

    async def look(self, node, key):
        await self.app.status(node, key)


class InStep(InWorkflow):
    async def go_on(self, run, name):
        async def act(_step: Step, name: str) -> int:
            return await self.mistake.make(name)

        return await run.step(act, name)


class InJob(Place):
    def declare(self):
        self.app = Schedule("app", durable=True)
        self.done = set()

        async def job(run):
            await trio.sleep(0.5)
            await run.save(await self.mistake.make(run.name))
            self.done.add(run.name)

        for name in BAD, *GOOD:
            self.app.run(name, every=365 * 86_400)(job)

    async def begin(self, node, key):
        await self.app.start(node, key)

    async def result(self, _node, key):
        return key in self.done

    async def look(self, node, key):
        await self.app.status(node, key)


class InCacheLoad(Place):
    def declare(self):
        self.app = Cache("app", int, load=self.mistake.make, fresh_for=60)

    async def result(self, node, key):
        return await self.app.get(node, key)

    look = result


class InHealthCheck(Place):
    def declare(self):
        super().declare()

        @self.app.health_check(every=5)
        async def check(_node):
            return await self.mistake.make(BAD)


class InResource(Place):
    def declare(self):
        super().declare()

        @self.app.resource
        @asynccontextmanager
        async def connection(_node):
            yield await self.mistake.make(BAD)
