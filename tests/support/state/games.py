"""A key with a resource, whose parts a test fills in."""

from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import pytest
import trio

from swimring import (
    CallError,
    Channel,
    Reminder,
    Request,
    Service,
)
from swimring.service import builtin_api
from tests.support.simulation.quick_profile import QUICK

ORDERLY = ["setup", "open", "exit", "exited", "ended"]
CANCELLED = ["setup", "open", "ended"]


@dataclass
class Score:
    points: int = 0


@dataclass
class Room:
    """The live object. ``events`` has how far its opener has come."""

    request: Request
    nursery: trio.Nursery | None = None
    events: list[str] = field(default_factory=list)
    guests: list[int] = field(default_factory=list)


async def nothing(_request):
    pass


def taking(seconds, *, shield=False):
    async def wait(_request):
        with trio.CancelScope(shield=shield):
            await trio.sleep(seconds)

    return wait


async def add_one(request):
    async with request.own.turn():
        request.own.state.points += 1


async def save_one(request):
    async with request.own.turn():
        request.own.state.points += 1
        await request.own.checkpoint()


async def tick(request):
    while True:
        await trio.sleep(0.5)
        await save_one(request)


async def follow(request):
    async for _ in request.own.changes():
        pass


async def fail(_request):
    raise LookupError("no board")


class Game:
    """A service whose resource runs the functions ``setup``, ``tasks``, ``farewell``, ``exit`` and ``finish``."""

    def __init__(self, cluster, *, durable):
        self.cluster = cluster
        self.durable = durable
        self.setup = self.farewell = self.exit = self.finish = nothing
        self.tasks = []
        self.rooms = []

    def declare(self, **options):
        app = self.app = Service("game")
        keys = self.keys = app.own_keys(Score, **({"durable": True} if self.durable else {"replicas": 1}), **options)

        @keys.resource
        @asynccontextmanager
        async def rooms(request):
            room = Room(request, events=["setup"])
            self.rooms.append(room)
            try:
                await self.setup(request)
                async with trio.open_nursery() as room.nursery:
                    for task in self.tasks:
                        room.nursery.start_soon(task, request)
                    room.events.append("open")
                    yield room
                    await self.farewell(request)
                    room.nursery.cancel_scope.cancel()
                room.events.append("exit")
                await self.exit(request)
                room.events.append("exited")
            finally:
                await self.finish(request)
                room.events.append("ended")

        async def visit(request: Request, guest: int = 0, takes: float = 0) -> int:
            assert rooms.of(request).events == ["setup", "open"]
            await trio.sleep(takes)
            rooms.of(request).guests.append(guest)
            return request.own.view.points

        async def run(request: Request) -> None:
            await self.handler(request)

        async def stay(channel: Channel[int, int]) -> None:
            await channel.send(0)
            await trio.sleep_forever()

        async def stream(channel: Channel[int, int]) -> None:
            self.channel = channel
            await self.handler(channel.request)

        @keys.on_reminder("work", once=False)
        async def work(request: Request, reminder: Reminder) -> None:
            await self.handler(request)

        @keys.on_reminder("ring", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            rooms.of(request).guests.append(-1)

        self.resource = rooms
        self.handlers = {
            "visit": app.on("visit")(visit),
            "look": app.on("look", shared=True)(visit),
            "run": app.on("run")(run),
            "transact": app.on("transact", once=True, cancellable=True)(run),
            "stay": app.on("stay", shared=True)(stay),
            "poll": app.on("poll", shared=True)(run),
            "stream": app.on("stream")(stream),
            "shared_stream": app.on("shared_stream", shared=True)(stream),
        }
        return app

    async def start(self, nodes=1, settings=None, **options):
        app = getattr(self, "app", None) or self.declare(**options)
        members = await self.cluster.start(nodes, app, profile=QUICK, points=8, **settings or {})
        await self.cluster.settled()
        self.owner = self.cluster.owner_of("k")
        self.node = next((member for member in members if member is not self.owner), self.owner).node

    async def call(self, name="visit", *arguments, key="k"):
        return await self.node.call(self.handlers[name], key, *arguments)

    async def run(self, handler, kind="run"):
        self.handler = handler
        await self.call(kind)

    async def attend(self, handler, kind):
        """Run ``handler`` as that kind of call; return whether it has ended well."""
        self.handler = handler
        with suppress(CallError):
            if "stream" in kind:
                async with self.node.open(self.handlers[kind], "k") as items:
                    async for _ in items:
                        pass
            else:
                await self.call(kind)
            return True
        return False

    async def move_under(self, **guests):
        """Drain the owner under a call of each kind. Return the points at the next owner, and set ``move_took``."""
        async with trio.open_nursery() as nursery:
            await self.call("look")
            for kind, handler in guests.items():
                nursery.start_soon(self.attend, handler, kind)
                await trio.sleep(0.25)
            self.tasks = []
            nursery.start_soon(self.owner.drain)
            await self.rooms[0].request.own.wait_moving()
            began = trio.current_time()
            await trio.sleep(0.01)
            points = await self.call()
            self.move_took = trio.current_time() - began
        return points

    async def raises(self, error, text, *call, **key):
        with pytest.raises(error, match=text):
            await self.call(*call, **key)

    async def stored(self):
        return await self.node.call(builtin_api.read_key, None, "game", b"k")

    @property
    def events(self):
        return [room.events for room in self.rooms]


def logged(caplog):
    return [record.event for record in caplog.records if getattr(record, "event", "").startswith("key.")]
