"""Two laws of resources, for programs that a seed draws.

1. An empty resource changes no result of a program.
2. An orderly close runs a short exit once, loses no change, and stores no half of a short block. If a call that can
   write outlasts the budget, it still stores no half. After any other end, only ``finally`` runs.
"""

import itertools
import random
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import pytest
import trio

from swimring import CallError, Channel, NodeClosed, Reminder, Request, Service
from swimring.service.builtin_api import restart_key
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.loses_data_on_purpose

SMALL = {"profile": QUICK, "points": 8}
STORAGES = ({"durable": True}, {"replicas": 1})


@dataclass
class Ledger:
    begun: int = 0
    ended: int = 0
    exits: int = 0
    padding: bytes = b""


# ------------------------------------------------------------------------------------------------- 1. an empty resource

SCRIPTS = (
    "begin wait end save",
    "wait end",
    "delete wait",
    "delete wait assign end save",
    "begin wait save raise",
    "wait inflate save",
)
SUCCEEDING = SCRIPTS[:4]


@dataclass(frozen=True)
class Step:
    kind: str
    script: str
    seconds: float
    event: str | None


def draw_step(rng):
    kind = rng.choice(["plain", "plain", "once", "cast", "reminder"])
    script = rng.choice(SUCCEEDING if kind == "reminder" else SCRIPTS)  # a failed reminder returns at a random time
    return Step(kind, script, rng.choice([0, 0.5, 3, 8]), rng.choice([None, None, "restart", "drain"]))


class Program:
    def __init__(self, options, *, has_resource):
        self.results = []
        self.app = Service("program")
        keys = self.app.own_keys(Ledger, **{"replicas": 0} | options)

        @asynccontextmanager
        async def empty(_request):
            yield

        async def act(request: Request) -> None:
            await self.act(request.own)

        @keys.on_reminder("act", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            await self.act(request.own)

        @self.app.on("reminder")
        async def remind(request: Request) -> None:
            await request.own.remind("act", after=0)

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> Ledger:
            return request.own.state

        if has_resource:
            keys.resource(empty)
        self.read = read
        self.handlers = {
            "plain": self.app.on("plain", once=False)(act),
            "once": self.app.on("once", once=True, cancellable=True)(act),
        }
        self.handlers["reminder"] = remind

    async def act(self, own):
        seconds, self.seconds = self.seconds, 0  # a repetition does not wait
        for word in self.script.split():
            match word:
                case "begin":
                    own.state.begun += 1
                case "end":
                    own.state.ended += 1
                case "assign":
                    own.state = Ledger()
                case "inflate":
                    own.state.padding = bytes(600_000)
                case "wait":
                    await trio.sleep(seconds)
                case "save":
                    await own.checkpoint()
                case "delete":
                    await own.delete()
                case "raise":
                    raise LookupError
        self.results.append("finished")

    async def send(self, node, step):
        self.script, self.seconds = step.script, step.seconds
        try:
            if step.kind == "cast":
                await node.cast({"ns": "program", "cmd": "plain", "key": "k"})
            else:
                await node.call(self.handlers[step.kind], "k")
        except (CallError, LookupError) as error:
            self.results.append(type(error))

    async def run(self, steps):
        async with open_sim_cluster() as cluster:
            await cluster.start(2, self.app, **SMALL)
            [caller] = await cluster.start(1, Service("caller"), **SMALL)
            for step in steps:
                await cluster.settled()
                owner = cluster.owner_of("k", service="program")
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.send, caller.node, step)
                    await trio.sleep(0.25)
                    if step.event == "restart":
                        with suppress(CallError):
                            await owner.node.call(restart_key, None, "program", b"k")
                    elif step.event == "drain":
                        await owner.drain()
                        await cluster.start(1, self.app, **SMALL)
                    await trio.sleep(step.seconds + 3)
                self.results.append((step, await caller.node.call(self.read, "k")))
        return self.results


@pytest.mark.parametrize("number", all_but_first(pytest.mark.release, range(8)))
@pytest.mark.parametrize("storage", STORAGES, ids=["durable", "in memory"])
def test_an_empty_resource_changes_no_result(seed, storage, number):
    rng = random.Random(f"{seed} {storage} {number}")
    options = {**storage, "budget": rng.choice([None, 5]), "idle": rng.choice([2, 300])}
    steps = [draw_step(rng) for _ in range(8)]
    expected = run_simulation(Program(options, has_resource=False).run, steps, seed=seed)
    assert run_simulation(Program(options, has_resource=True).run, steps, seed=seed) == expected


# -------------------------------------------------------------------------------------------------- 2. an orderly close

READERS = ("nobody", "follower", "poll", "shared_stream", "shared_reminder")
WRITERS = ("writer", "transaction", "reminder")
EVERYONE = (*READERS, *WRITERS, "stream")
ORDERLY = {
    **dict.fromkeys(["drain", "join", "restart", "removal", "last node"], EVERYONE),
    "idle": ("nobody",),
    "expiry": ("nobody", "follower"),
}
"""Each cause, with the guests that allow it."""
ABRUPT = dict.fromkeys(["deletion", "failure", "lost lease"], READERS)


@dataclass
class Room:
    """The first opening of a key."""

    guest: str
    tasks: int
    block_takes: float
    gap: float
    exit_takes: float
    saves: bool
    blocks: int = 0
    is_broken: bool = False
    events: list[str] = field(default_factory=list)
    ended: trio.Event = field(default_factory=trio.Event)

    async def work(self, own):
        while not self.is_broken:
            await trio.sleep(self.gap)
            async with own.turn(save=self.saves):
                own.state.begun += 1
                await trio.sleep(self.block_takes)
                own.state.ended += 1
                self.blocks += 1
        raise LookupError

    @asynccontextmanager
    async def open(self, own):
        if self.events:
            yield
            return
        self.events.append("setup")
        await own.checkpoint()
        try:
            async with trio.open_nursery() as nursery:
                for _ in range(self.tasks):
                    nursery.start_soon(self.work, own)
                yield
                nursery.cancel_scope.cancel()
            self.events.append("exit")
            await trio.sleep(self.exit_takes)
            async with own.turn():
                own.state.exits += 1
            self.events.append("exited")
        finally:
            self.ended.set()

    async def host(self, own):
        if "guest" in self.events:  # a repetition at the next owner
            return
        self.events.append("guest")
        if self.guest in WRITERS:
            own.state.begun += 1000
        if self.guest == "follower":
            async for _ in own.changes():
                pass
        if self.guest != "nobody":
            await trio.sleep_forever()


class Hotel:
    """A service with one room for each kind of guest."""

    def __init__(self, **options):
        self.rooms = {}
        self.app = app = Service("hotel")
        keys = app.own_keys(Ledger, **{"replicas": 0} | options)
        keys.resource(lambda request: self.rooms[request.key_text].open(request.own))

        async def stay(request: Request) -> None:
            await self.rooms[request.key_text].host(request.own)

        async def stream(channel: Channel[int, int]) -> None:
            await stay(channel.request)

        async def ring(request: Request, reminder: Reminder) -> None:
            await stay(request)

        async def remind(request: Request) -> None:
            await request.own.remind(self.rooms[request.key_text].guest, after=0)

        async def read(request: Request) -> Ledger:
            return request.own.state

        async def delete(request: Request) -> None:
            await request.own.delete()

        keys.on_reminder("reminder", once=False)(ring)
        keys.on_reminder("shared_reminder", shared=True)(ring)
        functions = dict.fromkeys(EVERYONE, stay) | {"read": read, "delete": delete}
        functions |= {"stream": stream, "shared_stream": stream, "reminder": remind, "shared_reminder": remind}
        self.handlers = {
            name: app.on(
                name,
                shared=name in ("poll", "shared_stream"),
                once=name == "transaction",
                cancellable=name == "transaction" or None,
            )(function)
            for name, function in functions.items()
        }

    async def visit(self, node, key, name):
        with suppress(CallError, NodeClosed):
            if "stream" in name:
                async with node.open(self.handlers[name], key) as items:
                    await anext(items, None)
            else:
                await node.call(self.handlers[name], key)

    async def close_room(self, cause, node, key):
        if cause == "restart":
            await node.call(restart_key, None, "hotel", key.encode())
        elif cause == "deletion":
            await self.visit(node, key, "delete")
        elif cause == "failure":
            self.rooms[key].is_broken = True
        await self.rooms[key].ended.wait()

    async def move(self, cause, cluster, owner, other):
        if cause in ("drain", "last node"):
            await owner.drain()
        elif cause == "join":
            await other.node.add_service(self.app)
        elif cause == "removal":
            await owner.node.remove_service("hotel")
        elif cause == "lost lease":
            owner.pause()
            await cluster.settled()
            for key in self.rooms:
                await self.visit(other.node, key, "read")
            owner.resume()


def draw_room(rng, guest, *, may_save):
    times = rng.uniform(0.1, 0.3), rng.uniform(0, 0.3), rng.uniform(0, 0.35)
    return Room(guest, rng.randint(1, 2), *times, saves=may_save and rng.random() < 0.3)


@pytest.mark.parametrize("number", all_but_first(pytest.mark.release, range(4)))
@pytest.mark.parametrize("cause", ORDERLY | ABRUPT)
async def test_rooms_close_whole(cluster, seed, cause, number):
    rng = random.Random(f"{seed} {cause} {number}")
    storage, budget = rng.choice(STORAGES), rng.choice([None, 0.3, 5])
    lifetime = {"idle": {"idle": 5}, "expiry": {"forget_after": 5}}.get(cause, {})
    hotel = Hotel(budget=budget, **storage, **lifetime)
    members = await cluster.start(1 if cause == "last node" else 2, hotel.app, **SMALL)
    await cluster.settled()
    owner, other = members[0], members[-1]
    home = other if cause == "join" else owner
    keys = (key for key in map(str, itertools.count()) if cluster.owner_of(key) is home)
    for guest in (ORDERLY | ABRUPT)[cause]:
        hotel.rooms[next(keys)] = draw_room(rng, guest, may_save=cause != "expiry")
    if cause == "join":
        await other.node.remove_service("hotel")
        await cluster.settled()

    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            for key, room in hotel.rooms.items():
                nursery.start_soon(hotel.visit, other.node, key, room.guest)
            await trio.sleep(rng.uniform(2, 3))
            nursery.start_soon(hotel.move, cause, cluster, owner, other)
            for key in hotel.rooms:
                nursery.start_soon(hotel.close_room, cause, owner.node, key)
    await trio.sleep(3)
    if cause == "last node":
        [other] = await cluster.start(1, hotel.app, **SMALL)

    is_forgotten = cause == "expiry" or (cause == "last node" and "replicas" in storage)
    overdue = WRITERS if budget is None else (*WRITERS, "stream")
    for key, room in hotel.rooms.items():
        ledger = await other.node.call(hotel.handlers["read"], key)
        if cause in ABRUPT:
            assert room.events == ["setup", "guest"], room
            assert cause != "deletion" or ledger == Ledger(), room
        elif room.guest in overdue:
            assert room.events == ["setup", "guest"], room
            assert ledger.begun == ledger.ended, room
        else:
            assert room.events == ["setup", "guest", "exit", "exited"], room
            assert is_forgotten or ledger == Ledger(room.blocks, room.blocks, exits=1), room
