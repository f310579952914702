"""On asyncio any task can end a block of swimring, which still is a cancel scope of anyio."""

import asyncio
from contextlib import AsyncExitStack, aclosing, suppress

import anyio
import pytest

from swimring.asgi import client_lifespan
from swimring.client import connect
from swimring.recipes import LockLost, Locks
from tests.support.calls.client_lab import has_deadline, locks, registry, room, size, store, ticks

pytestmark = pytest.mark.slow

BLOCKS = {
    "open": lambda mesh: mesh.within(600).open(ticks, "k"),
    "follow": lambda mesh: mesh.within(600).follow(ticks, "k"),
    "hold": lambda mesh: locks.hold(mesh, "k"),
    "join": lambda mesh: room.join(mesh, "k", "a", "A"),
    "watch_prefix": lambda mesh: store.watch_prefix(mesh, "k"),
    "lifespan": lambda mesh: client_lifespan(mesh.members[0].address)(None),
}


async def items_in(block, closed):
    try:
        async with block:
            yield 1
    finally:
        closed.set()


async def by_break(block):
    closed = asyncio.Event()
    async for _ in items_in(block, closed):
        break
    with anyio.CancelScope():  # begins inside the dropped block, and outlives it
        await closed.wait()


async def by_aclosing(block):
    async with aclosing(items_in(block, asyncio.Event())) as items:
        await anext(items)


async def by_another_task(block):
    async with AsyncExitStack() as stack:
        await asyncio.create_task(stack.enter_async_context(block))


@pytest.mark.parametrize("end", [by_break, by_aclosing, by_another_task])
def test_the_caller_goes_on_outside_a_block_however_that_ends(lab, run_asyncio, end):
    async def main():
        async with connect(lab) as mesh:
            for name, block in BLOCKS.items():
                with anyio.CancelScope() as around:
                    await end(block(mesh))
                    assert not await mesh.call(has_deadline, "k"), name
                    assert not await locks.holders(mesh, "k")
                    around.cancel()
                    await anyio.sleep_forever()
                assert not asyncio.current_task().cancelling(), name

    run_asyncio(main())


def test_a_block_can_end_before_that_of_a_generator_which_was_dropped_in_it(lab, run_asyncio):
    async def main():
        async with connect(lab) as mesh:
            closed = asyncio.Event()
            async with locks.hold(mesh, "k"):
                async for _ in items_in(BLOCKS["open"](mesh), closed):
                    break
            await closed.wait()
            assert not await mesh.call(has_deadline, "k")

    run_asyncio(main())


def test_without_a_private_name_of_anyio_only_the_first_task_can_end_a_block(lab, run_asyncio, monkeypatch):
    monkeypatch.setattr("swimring.client.asyncio_scopes._PRIVATE_NAMES", ["_renamed"])

    async def main():
        async with connect(lab) as mesh:
            await by_aclosing(BLOCKS["open"](mesh))
            with pytest.raises(RuntimeError, match="different task"):
                await by_another_task(BLOCKS["open"](mesh))

    run_asyncio(main())


@pytest.mark.parametrize("name", ["open", "follow"])
def test_calls_in_a_block_get_its_deadline(lab, run_asyncio, name):
    async def check(mesh):
        assert await mesh.call(has_deadline, "k")

    async def main():
        async with connect(lab) as mesh, BLOCKS[name](mesh), anyio.create_task_group() as tasks:
            await check(mesh)
            tasks.start_soon(check, mesh)

    run_asyncio(main())


async def roll_back(steps):
    for _ in range(20):
        await asyncio.sleep(0)
    steps.append("done")


async def unprotected(steps):
    with suppress(asyncio.CancelledError):
        await anyio.sleep_forever()
    await roll_back(steps)


async def shielded(steps):
    try:
        await anyio.sleep_forever()
    finally:
        with anyio.CancelScope(shield=True):
            await roll_back(steps)


async def in_a_task(steps):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(unprotected(steps))


@pytest.mark.parametrize("body", [unprotected, shielded, in_a_task])
def test_after_a_lost_lock_only_protected_work_goes_on(lab, run_asyncio, monkeypatch, body):
    monkeypatch.setattr(Locks, "_keep_renewing", lambda *_: asyncio.sleep(0.01))
    steps = []

    async def main():
        async with connect(lab) as mesh, locks.hold(mesh, f"lost by {id(steps)} {body}", limit=9):
            await body(steps)

    with pytest.raises(LockLost):
        run_asyncio(main())
    assert bool(steps) == (body is not unprotected)


@pytest.mark.parametrize("name", ["hold", "join", "watch_prefix"])
def test_no_cancellation_is_lost_at_the_end_of_a_block(lab, run_asyncio, name):
    async def work(mesh, iterations):
        async with BLOCKS[name](mesh):
            await asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(cancel_after, asyncio.current_task(), iterations)
        await anyio.sleep_forever()

    def cancel_after(task, iterations):
        if iterations:
            asyncio.get_running_loop().call_soon(cancel_after, task, iterations - 1)
        else:
            task.cancel()

    async def main():
        async with connect(lab) as mesh:
            for iterations in range(15):
                (task,), _ = await asyncio.wait([asyncio.create_task(work(mesh, iterations))])
                assert task.cancelled()

    run_asyncio(main())


async def await_cancelled_task():
    task = asyncio.create_task(anyio.sleep_forever())
    task.cancel()
    await task


def test_a_source_that_asyncio_cancels_fails_only_its_upload(lab, run_asyncio):
    async def chunks(*, fails):
        yield b"ab"
        if fails:
            await await_cancelled_task()

    async def main():
        async with connect(lab) as mesh:
            with pytest.raises(RuntimeError, match="cancelled by asyncio"):
                await mesh.call(size.with_streams(file=chunks(fails=True)), "k")
            assert await mesh.call(size.with_streams(file=chunks(fails=False)), "k") == 2

    run_asyncio(main())


def test_a_health_check_that_asyncio_cancels_does_not_end_its_block(lab, run_asyncio):
    checks = asyncio.Queue()

    async def check():
        checks.put_nowait(True)
        await await_cancelled_task()

    async def main():
        async with connect(lab) as mesh, registry.announce(mesh, "db", "a:1", check=check, every=0.02):
            return [await checks.get() for _ in range(3)]

    assert run_asyncio(main())
