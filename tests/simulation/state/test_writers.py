"""Programs whose ``own`` or state object lives on in a room or a task."""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from swimring import CallError, HandlerFailed, OwnershipLost, Reminder, Reply, Request, Service
from swimring.ownership.activation import key_call
from swimring.ownership.activation.idle_keys import EMPTY_FOR


@dataclass
class Board:
    notes: list[str] = field(default_factory=list)
    ticks: int = 0


class Program:
    """A service with a nursery, whose handlers run the functions that a test passes."""

    def __init__(self, kind=Board, *, room=False, task=None, **options):
        self.app = app = Service("boards")
        self.keys = keys = app.own_keys(kind, **{"durable": True, **options})
        self.bodies = []
        self.setups = 0

        @app.resource
        @asynccontextmanager
        async def background(_node):
            async with trio.open_nursery() as self.nursery:
                yield
                self.nursery.cancel_scope.cancel()

        @asynccontextmanager
        async def open_room(request: Request):
            self.setups += 1
            own = keys.of(request)
            async with trio.open_nursery() as nursery:
                if task:
                    nursery.start_soon(task, own)
                yield SimpleNamespace(own=own, board=own.state)
                nursery.cancel_scope.cancel()

        self.rooms = keys.resource(open_room) if room or task else None
        self.handlers = {kind: self.declare(kind) for kind in ("plain", "once", "shared")}

    def declare(self, kind):
        @self.app.on(kind, once=kind == "once", cancellable=kind == "once" or None, shared=kind == "shared")
        async def run(request: Request, body: int) -> Any:
            return await self.bodies[body](request)

        return run

    async def start(self, cluster):
        [self.server] = await cluster.start(1, self.app)
        return self

    async def call(self, body, kind="plain"):
        self.bodies.append(body)
        return await self.server.node.call(self.handlers[kind], "hall", len(self.bodies) - 1)

    async def stored(self):
        """Return the state that a crash leaves."""
        self.server.crash()
        await self.server.restart()
        found = []

        async def read(request):
            found.append(request.own.state)

        await self.call(read, "shared")
        return found[0]

    @property
    def open_keys(self):
        return self.server.node.ownership_statistics().scopes


WRITES = {
    "checkpoint": lambda own: own.checkpoint(),
    "remind": lambda own: own.remind("ring", after=0),
    "forget_reminder": lambda own: own.forget_reminder("ring"),
    "delete": lambda own: own.delete(),
}


async def pin(request):
    async with request.own.turn():
        request.own.state.notes.append("old")
        await request.own.checkpoint()


async def drop(request):
    await request.own.delete()


async def drop_soon(program):
    await trio.sleep(0.1)
    await program.call(drop)


async def spoil(request):
    request.own.state.notes.append(None)


async def tick(own):
    while True:
        await trio.sleep(0.05)
        async with own.turn(save=False):
            own.state.ticks += 1


# ------------------------------------------------------------------------------------ tasks that outlive their handler


@pytest.mark.parametrize("write", ["checkpoint", "remind", "forget_reminder", "delete"])
@pytest.mark.parametrize("deleter", ["its handler", "a later call"])
@pytest.mark.parametrize("kind", ["plain", "once"])
async def test_a_task_does_not_take_back_a_deletion(cluster, kind, deleter, write):
    async def later(own):
        await trio.sleep(2)
        with pytest.raises(OwnershipLost, match="deleted"):
            await (checkpoint_in_turn(own) if write == "checkpoint" else WRITES[write](own))
        refused.set()

    async def checkpoint_in_turn(own):
        async with own.turn():
            await own.checkpoint()

    async def begin(request):
        await pin(request)
        program.nursery.start_soon(later, request.own)
        if deleter == "its handler":
            await request.own.delete()

    refused = trio.Event()
    program = await Program().start(cluster)
    await program.call(begin, kind)
    if deleter == "a later call":
        await program.call(drop)
    await refused.wait()
    assert await program.stored() == Board()


async def test_a_task_gets_no_turn_in_a_closed_key(cluster):
    async def begin(request):
        kept.append(request.own)

    kept = []
    program = await Program(idle=5).start(cluster)
    await program.call(begin)
    await trio.sleep(10)
    assert program.open_keys == 0
    with pytest.raises(OwnershipLost):
        await kept[0].forget_reminder("ring")


async def test_a_handler_may_assign_a_constant_that_was_once_deleted(cluster):
    template = Board(["template"])

    async def create(request):
        request.own.state = template

    program = await Program().start(cluster)
    for body in create, drop, create:
        await program.call(body)
    assert await program.stored() == template


# --------------------------------------------------------------------------------------------------------------- rooms


async def test_no_task_of_a_room_takes_back_the_deletion_by_another(cluster):
    async def tasks(own):
        async def save():
            await trio.sleep(1.1)
            async with own.turn():
                await own.checkpoint()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(save)
            await trio.sleep(1)
            await own.delete()
            ended.append(True)

    ended = []
    program = await Program(task=tasks).start(cluster)
    await program.call(pin)
    with cluster.slow_storage(0.3, 0.3):
        await trio.sleep(3)
    assert (await program.stored(), ended) == (Board(), [True])


async def test_a_tick_during_a_deletion_does_not_start_the_key_over(cluster):
    async def close(request):
        async with request.own.turn():
            await request.own.delete()
            await request.own.forget_reminder("clock")

    program = await Program(task=tick, one_at_a_time=False).start(cluster)
    await program.call(pin)
    with cluster.slow_storage(0.2, 0.2):
        await program.call(close)
    assert (await program.stored()).notes == []


@pytest.mark.parametrize("takes_room", [False, True])
async def test_a_guest_of_a_deleted_room_gets_no_turn(cluster, takes_room):
    async def write_late(request):
        own = program.rooms.of(request).own if takes_room else request.own
        await trio.sleep(0.5)
        async with own.turn():
            own.state.notes.append("new")

    program = await Program(room=True, one_at_a_time=False).start(cluster)
    await program.call(pin)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(drop_soon, program)
        with pytest.raises(OwnershipLost):
            await program.call(write_late)
    assert await program.stored() == Board()


@pytest.mark.parametrize("sync", [True, False])
async def test_a_room_opens_anew_after_a_rollback_has_replaced_its_object(cluster, sync):
    async def change(request):
        program.rooms.of(request).board.ticks += 1

    async def count(request):
        return request.own.state.ticks

    program = await Program(room=True, durable=False, replicas=0, sync=sync).start(cluster)
    with suppress(CallError):
        await program.call(spoil)
    await program.call(change, "once")
    assert (program.setups, await program.call(count)) == (2, 1)


async def test_a_long_poll_saves_what_its_blocks_have_changed_in_a_room(cluster):
    async def poll(request):
        room = program.rooms.of(request)
        request.own.changes()
        for _ in range(3):
            await trio.sleep(0.2)
            async with request.own.turn():
                room.board.notes.append("seat")

    program = await Program(task=tick).start(cluster)
    await program.call(poll)
    assert (await program.stored()).notes == ["seat"] * 3


async def test_a_long_poll_saves_what_it_has_changed_in_a_room_before_it_waits(cluster):
    async def poll(request):
        program.rooms.of(request).board.notes.append("seat")
        await anext(request.own.changes())

    program = await Program(room=True).start(cluster)
    await program.call(poll)
    assert await program.stored() == Board(["seat"])


@pytest.mark.parametrize("has_turns", [False, True])
async def test_the_function_of_a_reply_saves_what_its_block_has_changed_in_a_room(cluster, has_turns):
    program = Program(room=True, one_at_a_time=has_turns)

    @program.app.on("upload")
    async def upload(request: Request) -> Reply[None]:
        room = program.rooms.of(request)

        async def fill(_stream):
            async with request.own.turn():
                room.board.notes.append("seat")

        return Reply(None, {"done": fill})

    await program.start(cluster)
    async with program.server.node.open(upload, "hall") as call:
        await (await call.result()).streams["done"].receive()
    assert await program.stored() == Board(["seat"])


@pytest.mark.parametrize("has_turns", [False, True])
@pytest.mark.parametrize("write", ["checkpoint", "remind", "forget_reminder", "delete"])
async def test_a_transaction_defers_the_writes_of_the_own_of_its_room(cluster, write, has_turns):
    async def fail(request):
        own = program.rooms.of(request).own
        own.state.notes.append("undone")
        await WRITES[write](own)
        raise ValueError("declined")

    program = Program(room=True, one_at_a_time=has_turns)

    @program.keys.on_reminder("ring", once=False)
    async def ring(request: Request, reminder: Reminder) -> None:
        request.own.state.notes.append("rung")

    await program.start(cluster)
    await program.call(pin)
    failure = (HandlerFailed, "saves nothing") if write == "checkpoint" else (ValueError, "declined")
    with trio.fail_after(5), pytest.raises(failure[0], match=failure[1]):
        await program.call(fail, "once")
    await trio.sleep(1)
    assert await program.stored() == Board(["old"])


# ----------------------------------------------------------------------------------------------------------- followers


async def test_the_first_follower_of_a_moving_key_ends_at_once(cluster):
    async def poll(request):
        await request.own.wait_moving()
        with pytest.raises(OwnershipLost):
            async for _ in request.own.changes():
                pass
        return "ended"

    program = await Program().start(cluster)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(drain_soon, program.server)
        assert await program.call(poll, "shared") == "ended"


async def drain_soon(server):
    await trio.sleep(1)
    await server.drain()


async def test_a_checkpoint_before_the_first_follower_renews_the_ttl(cluster):
    async def join(request):
        await pin(request)
        with trio.move_on_after(50):
            async for _ in request.own.changes():
                pass

    program = await Program(forget_after=60).start(cluster)
    await program.call(pin)
    await trio.sleep(50)
    await program.call(join)


# ------------------------------------------------------------------------------------------------------- deleted keys


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("how", ["call", "task", "read of a missing key", "task that keeps own", "task of once=True"])
async def test_an_empty_key_closes_although_it_never_idles(cluster, how, durable):
    async def drop_later(own):
        await trio.sleep(1)
        await own.delete()
        if keeps_own:
            await trio.sleep_forever()

    async def create(request):
        request.own.state = Board()
        if how.startswith("task"):
            program.nursery.start_soon(drop_later, request.own)

    async def exists(request):
        return request.own.exists

    keeps_own = how.startswith("task ")
    program = await Program(idle=math.inf, auto_create=False, durable=durable).start(cluster)
    await program.call(create, "once" if how == "task of once=True" else "plain")
    if not how.startswith("task"):
        await trio.sleep(EMPTY_FOR + 2)
        assert program.open_keys == 1
        await program.call(drop)
    if how == "read of a missing key":
        await program.call(exists)
    await trio.sleep(EMPTY_FOR + 2)
    assert program.open_keys == keeps_own


@pytest.mark.parametrize("kind", ["plain", "once"])
@pytest.mark.parametrize(
    "changed", [None, "ticks", pytest.param("_not_stored", marks=pytest.mark.loses_data_on_purpose)]
)
async def test_a_deleted_key_that_never_idles_closes_unless_a_later_call_has_changed_it(cluster, changed, kind):
    async def use(request):
        if changed:
            setattr(request.own.state, changed, 1)

    program = await Program(idle=math.inf, durable=False).start(cluster)
    await program.call(pin)
    await program.call(drop, kind)
    await program.call(use)
    await trio.sleep(EMPTY_FOR + 2)
    assert program.open_keys == bool(changed)


@dataclass
class NewBoard(Board):
    colour: str = ""


@pytest.mark.parametrize("kind", ["plain", "once"])
@pytest.mark.parametrize("deletes", [False, True])
async def test_only_a_deletion_drops_the_fields_that_an_old_program_does_not_know(cluster, kind, deletes):
    async def paint(request):
        request.own.state.colour = "red"

    async def start_over(request):
        if deletes:
            await request.own.delete()
        request.own.state = replace(request.own.state, ticks=1)
        await request.own.checkpoint()

    for state_type, body in (NewBoard, paint), (Board, start_over):
        program = await Program(state_type).start(cluster)
        await program.call(body, kind)
        await program.server.drain()
    program = await Program(NewBoard).start(cluster)
    assert await program.stored() == NewBoard(ticks=1, colour="" if deletes else "red")


# --------------------------------------------------------------------------------------------------------------- costs


async def test_an_untyped_answer_is_copied_only_while_a_follower_runs(cluster, monkeypatch):
    async def read(request):
        return {"notes": request.own.state.notes}

    program = Program(durable=False, replicas=0, sync=False)

    @program.app.on("watch")
    async def watch(request: Request) -> AsyncIterator[int]:
        async for _ in request.own.changes():
            yield 0

    copies = []
    monkeypatch.setattr(key_call, "copy_result", lambda result, **_: copies.append(result) or result)
    await program.start(cluster)
    async with program.server.node.open(watch, "hall") as states:
        await states.receive()
        await program.call(read)
    await trio.sleep(1)
    copied = len(copies)
    await program.call(read)
    assert copied == len(copies) > 0
