"""The block of a recipe ends as its body does, and does its job until then."""

import signal
import time
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress

import pytest
import trio

from swimring import CallError, Request, Service, SwimringError, open_node
from swimring.calls.tasks.task_beside import run_beside
from swimring.client import connect
from swimring.recipes import KeyValue, Locks, Presence, Registry
from swimring.testing import open_sim_cluster, run_simulation

pytestmark = pytest.mark.slow

locks = Locks("locks", replicas=1)
room = Presence("room", int)
registry = Registry("registry")
store = KeyValue("kv", int, replicas=1)
app = Service("app")

BLOCKS = {
    "hold": lambda caller: locks.hold(caller, "k"),
    "join": lambda caller: room.join(caller, "k", "ada", 1),
    "announce": lambda caller: registry.announce(caller, "k", "a:1", check=trio.lowlevel.checkpoint),
    "watch_prefix": lambda caller: store.watch_prefix(caller, "k"),
}
each_caller = pytest.mark.parametrize("kind", ["node", "client"])


async def rows_in(block):
    async with block:
        while True:
            yield 1
            await trio.sleep(0.1)


@app.on("rows")
async def rows(request: Request):
    async with aclosing(rows_in(locks.hold(request.node, "k"))) as items:
        async for item in items:
            yield item


@app.on("work")
async def work(request: Request) -> None:
    await hold_for_ever(request.node)


@app.on("drop")
async def drop(request: Request) -> None:
    async for _ in rows_in(locks.hold(request.node, "k")):
        break


async def hold_for_ever(caller):
    async with locks.hold(caller, "k"), trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)


@asynccontextmanager
async def open_member():
    async with open_sim_cluster(rules=()) as cluster:
        yield (await cluster.start(1, locks, room, registry, store, app))[0]


def open_caller(kind, member):
    return connect("n1:7979") if kind == "client" else nullcontext(member.node)


@each_caller
@pytest.mark.parametrize("block", BLOCKS.values(), ids=BLOCKS)
def test_a_block_ends_as_its_body_does(block, kind, seed):
    async def scenario():
        async with open_member() as member, open_caller(kind, member) as caller:
            for error in ValueError(), ExceptionGroup("", [ValueError()]), SystemExit():
                with pytest.raises(type(error)) as raised:
                    async with block(caller):
                        raise error
                assert raised.value is error
                assert error.__context__ is None

            with trio.move_on_after(5), pytest.raises(trio.Cancelled):
                async with block(caller):
                    await trio.sleep_forever()

            async with aclosing(rows_in(block(caller))) as items:
                await anext(items)

            with trio.fail_after(1):
                async with block(caller):
                    await trio.to_thread.run_sync(time.sleep, 2)  # noqa: TID251 - in virtual time

    run_simulation(scenario, seed=seed)


@each_caller
def test_a_cancelled_block_keeps_its_lock_until_it_really_ends(kind, seed):
    async def scenario():
        async with open_member() as member, open_caller(kind, member) as caller:
            with trio.CancelScope() as scope:
                async with locks.hold(caller, "k"):
                    scope.cancel()
                    with trio.CancelScope(shield=True):
                        await trio.sleep(2 * locks.lease)
                        assert await locks.holder(member.node, "k")
            assert not await locks.holder(member.node, "k")

    run_simulation(scenario, seed=seed)


@each_caller
def test_a_holder_that_is_cancelled_or_dropped_frees_its_lock_at_once(kind, seed):
    async def peek(caller):
        async with caller.open(rows, "k") as items:
            await anext(items)

    async def scenario():
        async with open_member() as member, open_caller(kind, member) as caller:
            for use in hold_for_ever, peek, lambda one: one.call(work, "k"), lambda one: one.call(drop, "k"):
                with trio.move_on_after(3), suppress(CallError):
                    await use(caller)
                with trio.fail_after(0.5):
                    async with locks.hold(member.node, "k"):
                        pass

    run_simulation(scenario, seed=seed)


async def stop_during_thread(block, kind):
    async def drain(member):
        await trio.sleep(1.1)
        await member.drain()

    async with open_member() as member, trio.open_nursery() as nursery:
        with trio.CancelScope() as stop:
            async with open_caller(kind, member) as caller, BLOCKS[block](caller):
                stop.deadline = trio.current_time() + 1
                nursery.start_soon(drain, member)
                await trio.to_thread.run_sync(time.sleep, 20)  # noqa: TID251 - in virtual time
        assert trio.current_time() < stop.deadline + 30


@each_caller
@pytest.mark.parametrize("block", ["hold", "join"])
def test_a_stop_during_work_in_a_thread_is_no_crash(block, kind, seed):
    run_simulation(stop_during_thread, block, kind, seed=seed)


async def read_under_shield(node):
    async with store.watch_prefix(node, "settings/") as changes:
        with trio.move_on_after(30, shield=True), suppress(SwimringError):
            async for _ in changes:
                pass


async def clean_up_behind_check(node):
    connection = trio.Lock()

    async def check():
        async with connection:
            await trio.sleep(30)

    async with registry.announce(node, "db", "a:1", check=check, every=60):
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                async with connection:
                    pass


async def seconds_to_stop(program):
    async with open_member() as member:
        with trio.move_on_at(trio.current_time() + 5) as stop:
            await program(member.node)
        return trio.current_time() - stop.deadline


@pytest.mark.parametrize("program", [read_under_shield, clean_up_behind_check])
def test_a_stop_ends_prefix_watches_and_health_checks(program, seed):
    assert run_simulation(seconds_to_stop, program, seed=seed) < 3


@pytest.fixture
def ctrl_c():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def send_sigint():
    signal.raise_signal(signal.SIGINT)


def interrupt_in_place():
    """Do what Ctrl-C does in a process with only a client. An open node passes it to the main task."""
    signal.default_int_handler(signal.SIGINT, None)


async def is_ended_by_ctrl_c(interrupt):
    async def check():
        interrupt()

    is_interrupted = False
    async with open_node(registry, listen="127.0.0.1:0", join=[]) as node:
        try:
            async with registry.announce(node, "db", "a:1", check=check):
                await trio.sleep_forever()
        except* (KeyboardInterrupt, trio.Cancelled) as raised:
            is_interrupted = raised.split(KeyboardInterrupt)[1] is None
    return is_interrupted


@pytest.mark.parametrize("interrupt", [send_sigint, interrupt_in_place])
def test_a_ctrl_c_that_hits_the_task_beside_a_block_leaves_the_block(ctrl_c, interrupt):
    assert trio.run(is_ended_by_ctrl_c, interrupt)


def test_a_planted_saving_of_the_cancellation_of_a_block_is_caught(ctrl_c, monkeypatch):
    monkeypatch.setattr(f"{run_beside.__module__}._has_cancellation", lambda *_: False)
    assert not trio.run(is_ended_by_ctrl_c, interrupt_in_place)
