"""One table: each place where a node runs code of the application, with each mistake. No other call notices."""

import math
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from contextvars import ContextVar

import pytest
import trio

from swimring import Channel, Instrument, Reminder, Reply, Request, Service
from swimring.node.watches.loop_watch import _running_call
from swimring.recipes import Cache, Locks, Registry, Step, WorkflowRun, Workflows
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.calls.caller_and_servers import with_a_caller

tenant = ContextVar("tenant", default=None)

PLACES = (
    "handler", "cast", "items", "middleware", "source", "reply", "reply function", "unread reply", "initial",
    "reminder", "load", "check", "registry check", "step", "observer", "task",
)  # fmt: skip
KEEP_THEIR_CONTEXT = {"check", "registry check", "task"}
"""These run again and again in one task."""


async def inside_a_nursery(program):
    async def child():
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.01)
            program.children -= 1

    async with trio.open_nursery() as nursery:
        program.children += 1
        nursery.start_soon(child)
        yield


async def sets_a_variable(program):
    tenant.set("mallory")


async def leaves_a_scope_open(program):
    trio.move_on_after(0.05).__enter__()


async def drops_a_generator(program):
    await anext(inside_a_nursery(program))


async def raises_a_group(program):
    raise BaseExceptionGroup("two tasks", [ValueError(), SystemExit()])


async def waits_in_a_scope_left_open(program):
    await leaves_a_scope_open(program)
    await trio.sleep(0.1)


async def drops_a_generator_and_waits(program):
    await drops_a_generator(program)
    await trio.sleep(0.1)


async def drops_a_generator_in_a_scope(program):
    with suppress(RuntimeError), trio.CancelScope():
        await drops_a_generator(program)


async def drops_a_generator_in_a_nursery(program):
    async with trio.open_nursery():
        await drops_a_generator(program)


async def keeps_a_generator(program):
    program.kept = inside_a_nursery(program)
    await anext(program.kept)


async def closes_a_generator(program):
    async with aclosing(inside_a_nursery(program)) as generator:
        await anext(generator)


WITHOUT_WAITING = (sets_a_variable, leaves_a_scope_open, drops_a_generator, raises_a_group)
MISTAKES = (
    *WITHOUT_WAITING, waits_in_a_scope_left_open, drops_a_generator_and_waits, drops_a_generator_in_a_scope,
    drops_a_generator_in_a_nursery, keeps_a_generator, closes_a_generator,
)  # fmt: skip


class Unread:
    """A source that is only closed."""

    def __init__(self, program):
        self._program = program

    def __aiter__(self):
        return self

    async def aclose(self):
        await self._program.visit("unread reply")


class Program(Instrument):
    """Services with a function at each place. That at ``place`` makes `mistake` once, when it runs next."""

    def __init__(self, place):
        self.place = place
        self.mistake = self.kept = None
        self.children = 0
        self.tenants = []
        """The tenant that each run of that function without a mistake has seen."""
        self.app = Service("app")
        self.registry = Registry("registry")
        self._declare_calls(self.app)
        self.services = [self.app, *self._declare_others()]

    async def visit(self, place) -> int:
        if place != self.place:
            return 0
        mistake = self.mistake
        self.mistake = None
        if mistake is None:
            self.tenants.append(tenant.get())
        else:
            await mistake(self)
        return 1

    async def chunks(self, place):
        await self.visit(place)
        yield b"chunk"

    def handler_finished(self, ns, cmd, key, outcome, seconds):
        if cmd == "plain":
            with suppress(StopIteration):
                self.visit("observer").send(None)

    def _declare_calls(self, app):
        @app.middleware
        async def around(request, call_next):
            if request.message["cmd"] == "plain":
                await self.visit("middleware")
            return await call_next(request)

        @app.on("plain")
        async def plain(request: Request, place: str) -> None:
            await self.visit(place)
            for stream in request.streams.values():
                await stream.receive()

        @app.on("items")
        async def items(request: Request) -> AsyncIterator[int]:
            yield await self.visit("items")

        @app.on("reply")
        async def reply(request: Request, place: str) -> Reply[None]:
            sources = {"reply": self.chunks(place), "reply function": lambda _: self.visit(place)}
            return Reply(None, {"body": sources.get(place, Unread(self))})

        @app.on("bystander")
        async def bystander(request: Request, wait: float) -> bool:
            if wait:
                await trio.sleep(wait)
            return tenant.get() is None and trio.current_effective_deadline() == math.inf

        @app.on("echo")
        async def echo(channel: Channel[int, int]) -> None:
            async for number in channel:
                await channel.send(number)

        @app.health_check(every=0.5)
        async def check(node) -> None:
            await self.visit("check")

        @app.task
        async def task(node) -> None:
            while True:
                with trio.fail_after(5):
                    await self.visit("task")
                await trio.sleep(0.5)

        self.plain, self.items, self.reply, self.bystander, self.echo = plain, items, reply, bystander, echo

    def _declare_others(self):
        """Return the further service that the place needs, if any."""

        async def initial(key: str) -> int:
            return await self.visit("initial")

        async def load(key: str) -> int:
            return await self.visit("load")

        async def step(step: Step) -> int:
            return await self.visit("step")

        keyed, flows = Service("keyed"), Workflows("flows")
        states = keyed.own_keys(int, initial=initial, replicas=0)

        @states.on_reminder("ring", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            await self.visit("reminder")

        @keyed.on("remind")
        async def remind(request: Request) -> None:
            await states.of(request).remind("ring", after=0.1)

        @flows.workflow("flow")
        async def flow(run: WorkflowRun) -> int:
            return await run.step(step)

        self.remind, self.flow, self.cache = remind, flow, Cache("cache", int, load=load, fresh_for=1)
        needs = {
            "initial": keyed,
            "reminder": keyed,
            "load": self.cache,
            "step": flows,
            "registry check": self.registry,
        }
        return [needs[self.place]] if self.place in needs else []

    async def reach_the_place(self, node, key):
        match self.place:
            case "handler" | "middleware" | "observer":
                await node.call(self.plain, key, "handler")
            case "cast":
                await node.cast({"ns": "app", "cmd": "plain", "place": "cast"})
            case "unread reply":
                await node.cast({"ns": "app", "cmd": "reply", "place": "unread reply"})
            case "source":
                await node.call(self.plain.with_streams(body=self.chunks("source")), key, "handler")
            case "items":
                async with node.open(self.items) as items:
                    await anext(items)
            case "reply" | "reply function":
                async with node.open(self.reply, key, self.place) as call:
                    await (await call.result()).streams["body"].receive()
            case "initial" | "reminder":
                await node.call(self.remind, key)
            case "load":
                await self.cache.get(node, key)
            case "step":
                await self.flow.start(node, key)

    async def announce(self, node):
        async with self.registry.announce(node, "web", "h:1", check=lambda: self.visit("registry check"), every=0.5):
            await trio.sleep_forever()


async def make_beside_other_calls(program, node, mistake):
    async def stand_by(wait):
        assert await node.call(program.bystander, None, wait), "another call has the variable or the scope"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stand_by, 1.0)
        await trio.sleep(0.1)
        program.mistake = mistake
        with suppress(Exception):  # this one call may fail
            await program.reach_the_place(node, mistake.__name__)
        for wait in (0.0, 0.2, 0.0, 0.2):
            nursery.start_soon(stand_by, wait)
    assert program.mistake is None, "the place was not reached"
    await stand_by(0.0)


@pytest.mark.costly
@pytest.mark.crashes_on_purpose
@pytest.mark.parametrize("place", [pytest.param(PLACES[0], marks=pytest.mark.quick), *PLACES[1:]])
def test_no_other_call_notices_a_mistake_of_the_application(place, seed):
    program = Program(place)

    async def scenario():
        async with open_sim_cluster() as cluster:
            (server,) = await cluster.start(1, *program.services)
            server.node._instruments.add(program)
            (caller,) = await cluster.start(1, beside=program.announce if place == "registry check" else None)
            await cluster.settled()
            async with caller.node.open(program.echo) as beside:
                for mistake in WITHOUT_WAITING if place == "observer" else MISTAKES:
                    await make_beside_other_calls(program, caller.node, mistake)
                    await beside.send(7)
                    assert await anext(beside) == 7
                    program.kept = None
                    program.tenants.clear()
                    await program.reach_the_place(caller.node, f"after {mistake.__name__}")
                    await trio.sleep(31 if place == "task" else 2)  # the longest pause before a restart
                    assert program.children == 0, mistake
                    is_dropped = place == "observer" and mistake is raises_a_group
                    assert bool(program.tenants) != is_dropped, mistake
                    has_its_variable = place in KEEP_THEIR_CONTEXT and mistake is sets_a_variable
                    assert any(program.tenants) == has_its_variable, mistake
            await server.drain()

    run_simulation(scenario, seed=seed)


def test_a_stall_in_the_task_of_an_async_initial_is_reported_with_its_service():
    app = Service("shop")

    async def initial(key: str) -> str:
        await trio.sleep(1)
        return _running_call(sys._getframe()).service

    states = app.own_keys(str, initial=initial, replicas=0)

    @app.on("read", once=False)
    async def read(request: Request) -> str:
        return states.of(request).state

    @with_a_caller(app)
    async def _(caller, cluster):
        assert await caller.call(read, "k") == "shop"


@pytest.mark.crashes_on_purpose
@pytest.mark.parametrize("in_child", [False, True])
async def test_a_task_that_drops_a_generator_in_a_lock_restarts_and_frees_the_lock(cluster, in_child):
    app = Service("importer")
    locks = Locks("locks", replicas=1)
    dropped = trio.Event()
    restarted = trio.Event()

    async def pages(node):
        async with locks.hold(node, "import"):
            yield

    async def import_first_page(node):
        await anext(pages(node))
        dropped.set()
        await trio.sleep_forever()

    @app.task
    async def hourly(node) -> None:
        if dropped.is_set():
            restarted.set()
        elif in_child:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(import_first_page, node)
        else:
            await import_first_page(node)

    [other] = await cluster.start(1, locks)
    [importer] = await cluster.start(1, app)
    await dropped.wait()
    with trio.fail_after(3):
        await restarted.wait()
        async with locks.hold(other.node, "import"):
            pass
    await importer.drain()
