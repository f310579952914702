"""The two laws of the dashboard: routine events stay green, and an outage is never "All is well"."""

import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.asgi.request_counter import counted
from swimring.client import connect
from swimring.recipes import KeyValue, Locks, Presence, Schedule, Step, Topics, WorkflowRun, Workflows
from tests.support.monitoring.admin_ports import Ports, start_ports
from tests.support.monitoring.marked_shop import SoldOut
from tests.support.monitoring.web_requests import send_request, web
from tests.support.quiet_events.events import EVENTS, LinkHeals
from tests.support.quiet_events.scene import Scene, cases_of
from tests.support.simulation.rare_probes import RARE_PROBES


def red(groups):
    return [(group["check"], group["cases"]) for group in groups if group["verdict"] == "bad"]


class WatchedScene(Scene):
    """A scene with the dashboard of its owner. A fault stays there for a minute, so one look at the end finds it."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.ports = Ports()
        # A call that outlasts the grace of its event is a listed exception.
        self.write_takes = min(self.write_takes, 0.3)
        self.read_takes = min(self.read_takes, 0.3)

    async def _start(self, *services, **_options):
        return await super()._start(*services, beside=self.ports.serve)

    async def _judge(self):
        port = self.ports.of(self.owner)
        found = red(await port.groups())
        if any(isinstance(event, LinkHeals) for event in self.events):  # the broken link before it is an incident
            found = [(check, cases) for check, cases in found if check != "reach"]
        is_exception = any(use.error is not None and self._has_outlasted_grace(use) for use in self.uses)
        self._breaches = [] if is_exception else found
        await trio.sleep(120)
        self._breaches += await port.groups()
        self._is_judged.set()


@pytest.mark.parametrize("third", [0, *(pytest.param(other, marks=pytest.mark.release) for other in (1, 2))])
@pytest.mark.costly
def test_no_routine_event_is_red_or_leaves_a_finding(third, seed):
    rng = random.Random(seed)
    chosen = rng.sample(list(EVENTS.values()), len(EVENTS))[third::3]
    scenes = [WatchedScene(events, *rng.choice(cases_of(events)), seed) for events in chosen]
    assert [breach for scene in scenes for breach in scene.play()] == []


async def poll_parcel(step: Step) -> None:
    await trio.sleep(2)


class BusyProgram:
    """All kinds of work that outlast a deploy."""

    def __init__(self, *, durable):
        app = Service("app")
        counts = app.own_keys(int, **({"durable": True} if durable else {"replicas": 1}))
        flows, jobs = Workflows("flows"), Schedule("jobs", replicas=1)
        self.locks, self.values = Locks("locks", replicas=1), KeyValue("values", int, replicas=1)
        self.topics, self.presence = Topics("topics", int), Presence("presence", int)
        self.services = app, flows, jobs, self.locks, self.values, self.topics, self.presence
        self.seen = {}

        @app.on("add", once=True)
        async def add(request: Request) -> int:
            counts.of(request).state += 1
            await counts.of(request).remind("mail", after=1)
            return counts.of(request).state

        @counts.on_reminder("mail", once=False)
        async def mail(request: Request, reminder: Reminder) -> None:
            await trio.sleep(4)

        @app.on("watch", idempotent=True, shared=True)
        async def watch(request: Request) -> AsyncIterator[int]:
            async for count in counts.of(request).changes():
                yield count or 0

        @app.on("clock", idempotent=True)
        async def clock(request: Request) -> AsyncIterator[int]:
            yield 0
            await trio.sleep_forever()

        @flows.workflow("parcel")
        async def parcel(run: WorkflowRun) -> None:
            for _ in range(15):
                await run.step(poll_parcel)
                await run.sleep(2)

        @jobs.run("tidy", every=10)
        async def tidy(run):
            await trio.sleep(8)

        self.add, self.watch, self.clock, self.parcel = add, watch, clock, parcel

    async def follow(self, caller, endpoint, key):
        async with caller.follow(endpoint, key) as items:
            async for self.seen[key] in items:
                pass

    async def keep_adding(self, caller, key):
        while True:
            await caller.call(self.add, key)
            await trio.sleep(6)

    async def use_recipes(self, caller):
        async with (
            self.topics.subscribe(caller, "news") as news,
            self.presence.join(caller, "hall", "guest", 1),
            self.presence.watch(caller, "hall") as people,
            self.values.watch_prefix(caller, "") as values,
            trio.open_nursery() as nursery,
        ):
            for items in news, people, values:
                nursery.start_soon(self._read, items)
            async with self.locks.hold(caller, "door"):
                await trio.sleep_forever()

    async def _read(self, items):
        async for _ in items:
            pass


async def test_a_roll_with_followers_reminders_and_runs_stays_green(cluster, seed):
    rng = random.Random(seed)
    program, ports = BusyProgram(durable=seed % 2 == 0), Ports()
    staying, *rolled = await cluster.start(3, *program.services, beside=ports.serve, expect=3)
    await cluster.settled()
    port = ports.of(staying)
    keys = [f"k{rng.random()}" for _ in range(4)]

    async def stay_green():
        while True:
            assert red(await port.groups()) == []
            await trio.sleep(rng.uniform(1.5, 3))

    async with connect("n1:7979") as client, trio.open_nursery() as lasting:
        for caller in client, port.node:
            lasting.start_soon(program.use_recipes, caller)
            for key in keys:
                lasting.start_soon(program.follow, caller, program.watch, key)
                lasting.start_soon(program.follow, caller, program.clock, None)
        async with trio.open_nursery() as deploy:
            deploy.start_soon(stay_green)
            for key in keys:
                await program.parcel.start(client, key)
                lasting.start_soon(program.parcel.result, port.node, key)
                deploy.start_soon(program.keep_adding, rng.choice([client, port.node]), key)
            for member in rng.sample(rolled, 2):
                await trio.sleep(rng.uniform(2, 6))
                await member.drain()
                await trio.sleep(rng.uniform(0, 4))
                await member.restart()
                await cluster.settled()
            await trio.sleep(5)
            deploy.cancel_scope.cancel()
        counts = {key: await client.call(program.add, key) for key in keys}
        await trio.sleep(120)
        assert await port.groups() == []
        assert program.seen == counts | {None: 0}
        lasting.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_roll_with_open_rooms_is_only_amber(cluster, seed):
    pytest.importorskip("pycrdt")
    from examples.pad import test_pad

    rng, ports, seen = random.Random(seed), Ports(), set()
    members = await cluster.start(3, test_pad.pads.app, web=test_pad.web, beside=ports.serve)
    await cluster.settled()
    async with trio.open_nursery() as editors:
        for number in range(3):
            editors.start_soon(test_pad.Editor(cluster, number).run)
        for member in rng.sample(members, 3):
            await trio.sleep(rng.uniform(1, 5))
            await member.drain()
            await member.restart()
            await cluster.settled()
            await trio.sleep(1)
            groups = await ports.of(member).groups()
            assert red(groups) == []
            seen |= {group["check"] for group in groups}
        await trio.sleep(65)
        assert await ports.of(member).groups() == []
        editors.cancel_scope.cancel()
    assert "cut" in seen


TROUBLES = ["bug", "hang", "time-out", "database", "callee", "no node", "web", "declared"]


@pytest.mark.parametrize("trouble", TROUBLES)
async def test_all_is_not_well_while_most_calls_or_requests_fail(cluster, seed, trouble):
    rng = random.Random(f"{trouble} {seed}")
    app = Service("app", errors=[SoldOut])
    counts = app.own_keys(int, durable=trouble == "database" or rng.random() < 0.5)
    share = rng.uniform(0.8, 1)
    calls = Counter()

    @app.on("buy", once=(is_once := rng.random() < 0.5), cancellable=is_once or None)
    async def buy(request: Request, harm: str) -> None:
        counts.of(request).state += 1
        if harm in {"bug", "declared"}:
            raise RuntimeError if harm == "bug" else SoldOut
        if harm in {"hang", "time-out"}:
            await trio.sleep_forever()
        if harm == "callee":
            await request.node.request({"ns": "bank", "cmd": "pay"})

    async def call(caller, key):
        calls["begun"] += 1
        harm = trouble if rng.random() < share else ""
        if harm == "web":
            await send_request(counted(web, owners[0].routes.web), f"/price/{key}?status={rng.choice([500, 502, 503])}")
            return
        with suppress(CallError, SoldOut), trio.move_on_after(3 if harm == "time-out" else 600):
            await caller.call(buy, key, harm)
            calls["ok"] += 1

    (front,) = await start_ports(cluster, 1, profile=RARE_PROBES)
    owners = await start_ports(cluster, rng.choice([1, 2]), app, profile=RARE_PROBES)
    async with connect("n1:7979") as client, trio.open_nursery() as nursery:
        caller, port = rng.choice([client, front.node]), rng.choice([front, *owners])
        with ExitStack() as faults:
            if trouble == "database":
                faults.enter_context(cluster.storage_away())
            if trouble == "no node":
                port = front
                for owner in owners:
                    await owner.member.drain()
                await trio.sleep(rng.uniform(0, 200))
            for number in range(rng.randint(16, 22)):
                nursery.start_soon(call, caller, f"k{number}")
                await trio.sleep(4)
            assert calls["ok"] < calls["begun"] / 2
            assert bool(await port.groups()) == (trouble != "declared")
        nursery.cancel_scope.cancel()
