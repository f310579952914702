"""A generator that is dropped inside its nursery is closed after its task. Trio closes all others at once."""

import gc
import sys
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager

import anyio
import pytest
import trio
import trio.testing

from swimring import opens_block
from swimring.calls.tasks.isolation import run_apart
from swimring.rpc import TRIO
from swimring.rpc.workers.dropped_generators import guard_dropped_generators

pytestmark = pytest.mark.filterwarnings("ignore:Async generator:ResourceWarning")


def run_guarded(main):
    async def guarded():
        with guard_dropped_generators():
            await main()

    hooks = sys.get_asyncgen_hooks()
    trio.run(guarded, clock=trio.testing.MockClock(autojump_threshold=0))
    assert sys.get_asyncgen_hooks() == hooks


@opens_block("in_wrappers()")
@asynccontextmanager
async def in_wrappers():
    async with AsyncExitStack() as stack:
        yield await stack.enter_async_context(trio.open_nursery())


async def drop(make):
    await anext(make())


async def drop_through_a_loop(make):
    async def outer():
        async for item in make():
            yield item

    await anext(outer())


async def drop_through_aclosing(make):
    async def outer():
        async with aclosing(make()) as inner:
            yield await anext(inner)

    await anext(outer())


async def drop_in_another_task(make):
    kept = [make()]
    await anext(kept[0])
    trio.lowlevel.current_trio_token().run_sync_soon(kept.clear)


async def drop_in_a_cycle(make):
    cycle = [make()]
    cycle.append(cycle)
    await anext(cycle[0])
    del cycle
    gc.collect()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("block", "way"),
    [
        *[(block, drop) for block in (trio.open_nursery, in_wrappers, anyio.create_task_group)],
        *[(trio.open_nursery, way) for way in (drop_through_a_loop, drop_through_aclosing, drop_in_another_task)],
        pytest.param(in_wrappers, drop_in_a_cycle, marks=pytest.mark.slow),
    ],
)
def test_a_generator_in_its_nursery_is_logged_and_closed_after_its_task_and_children(block, way, caplog):
    ended = []

    async def child():
        with trio.CancelScope(shield=True):
            await trio.sleep(2)
        ended.append("child")

    async def lines():
        try:
            async with block() as nursery:
                nursery.start_soon(child)
                yield
        finally:
            ended.append("generator")

    async def handler():
        await way(lines)
        await trio.sleep(1)
        ended.append("task")

    async def main():  # it ends before the child
        with pytest.raises(RuntimeError, match="as_safe_channel"):
            await run_apart(TRIO, handler, name="swimring handler")

    run_guarded(main)
    assert ended == ["task", "child", "generator"]
    assert {record.event for record in caplog.records} == {"generator.dropped"}


@pytest.mark.parametrize("name", ["swimring handler", "a task of the program"])
def test_a_generator_that_only_knows_a_nursery_frees_its_lock_at_once(name, caplog):
    @asynccontextmanager
    async def transaction(place, known):
        async with place:
            yield known

    async def rows(place, stack, nursery):
        async with transaction(place, stack):
            yield nursery

    async def handler():
        place = trio.Semaphore(1)
        async with AsyncExitStack() as stack:
            nursery = await stack.enter_async_context(trio.open_nursery())
            with trio.fail_after(1):
                for _ in range(2):
                    await anext(rows(place, stack, nursery))

    run_guarded(lambda: run_apart(TRIO, handler, name=name))
    assert not caplog.records


async def test_the_finalizer_stays_wrapped_until_the_last_block_ends():
    hooks = sys.get_asyncgen_hooks()
    first = ExitStack()
    first.enter_context(guard_dropped_generators())
    with guard_dropped_generators():
        first.close()
        assert sys.get_asyncgen_hooks() != hooks
    assert sys.get_asyncgen_hooks() == hooks


async def test_a_finalizer_that_the_program_has_set_meanwhile_stays():
    hooks = sys.get_asyncgen_hooks()

    def finalize(generator):
        hooks.finalizer(generator)

    with guard_dropped_generators():
        sys.set_asyncgen_hooks(finalizer=finalize)
    assert sys.get_asyncgen_hooks().finalizer is finalize
