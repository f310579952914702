"""Laws of all recipes: a cancellation leaves nothing half done, a block is as one of a lock, an iterator as a channel.

The seed also chooses the caller, the storage and the fault. Seed 0 is a sample, and ``--seeds 17`` has all of them.
"""

import annotationlib
import inspect
import itertools
import math
import re
from contextlib import aclosing, asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial

import anyio
import pytest
import trio

from swimring import CallError, DeadlineExceeded, LocalProtocolError, recipes
from tests.support.recipe_laws.blocks import BLOCKS, FEEDS, prepared
from tests.support.recipe_laws.cuts import WAYS, sweep
from tests.support.recipe_laws.operations import NOT_INTERRUPTED, TRIALS
from tests.support.recipe_laws.world import enter, open_world
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.costly


CALLERS = "node", "client"
BEYOND_A_LEASE = 17


def choose(options, seed, table, name):
    """Return an option for the row ``name``. Each seed gives the row the next one, and the next row has another."""
    return options[(seed + list(table).index(name)) % len(options)]


def methods_of_recipes():
    """Yield the name, the function and the annotated result of each public method. Inherited recipes come once."""
    classes = [one for one in map(partial(getattr, recipes), recipes.__all__) if inspect.isclass(one)]
    for cls in classes:
        for name, function in inspect.getmembers(cls, inspect.isfunction):
            is_public = name == "__anext__" or not name.startswith("_")
            is_inherited = any(getattr(base, name, None) is function for base in cls.__mro__[1:] if base in classes)
            if is_public and not is_inherited and function.__module__.startswith(recipes.__name__):
                annotations = annotationlib.get_annotations(function, format=annotationlib.Format.STRING)
                yield f"{cls.__name__}.{name}", function, annotations.get("return", "")


@pytest.mark.quick
def test_the_table_has_each_operation_block_and_iterator():
    operations, blocks, feeds = set(), set(), set()
    for name, function, result in methods_of_recipes():
        if inspect.iscoroutinefunction(function) or result.startswith(("Async", "AbstractAsync")):
            operations.add(name)
        wraps_generator = inspect.isasyncgenfunction(inspect.unwrap(function)) and hasattr(function, "__wrapped__")
        if wraps_generator or "ContextManager" in result:
            blocks.add(name)
            value = re.search(r"\[(\w+)", result)[1]
            if value == "FollowedStream" or hasattr(getattr(recipes, value, None), "__anext__"):
                feeds.add(name)

    def names_in(table):
        return {name.partition(",")[0] for name in table if not name.startswith("KeyState.")}

    assert names_in(TRIALS | NOT_INTERRUPTED) == operations
    assert names_in(BLOCKS) == blocks
    assert names_in(FEEDS) == feeds


@pytest.mark.slow
@pytest.mark.parametrize("name", all_but_first(pytest.mark.release, TRIALS))
async def test_an_interrupted_operation_leaves_nothing_half_done(cluster, seed, name):
    service, trial = TRIALS[name]
    caller, durable = choose(list(itertools.product(CALLERS, [False, True])), seed, TRIALS, name)
    way = WAYS[max(0, seed - 1) // 4 % len(WAYS)]
    async with open_world(cluster, service, caller=caller, durable=durable) as world:
        await sweep(world, trial, way, stride=1 if seed else 9)


# --------------------------------------------------------------------------------------------------------------- blocks


async def passes_errors_and_context(_world, block, _works):
    variable = ContextVar("variable")
    for error in ValueError(), ExceptionGroup("", [ValueError()]), trio.TooSlowError():
        with pytest.raises(type(error)) as raised:
            async with block():
                variable.set(error)
                raise error
        assert raised.value is error is variable.get()


async def raises_a_bare_cancellation(_world, block, _works):
    with trio.move_on_after(1), pytest.raises(trio.Cancelled):
        await enter(block(), 5)


async def does_not_time_out_a_finished_body(_world, block, _works):
    with trio.move_on_after(1) as scope:
        async with block():
            with trio.CancelScope(shield=True):
                await trio.sleep(2)
    assert not scope.cancelled_caught


async def works_until_its_cancelled_body_ends(_world, block, works):
    with trio.CancelScope() as scope:
        async with block() as value:
            scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.sleep(BEYOND_A_LEASE)
                assert await works(value)


async def outlives_a_lifted_deadline(_world, block, works):
    with trio.fail_after(2) as limit:
        async with block() as value:
            await trio.sleep(0.5)  # the tasks beside the block open their streams
            limit.deadline = math.inf
            await trio.sleep(BEYOND_A_LEASE)
            assert await works(value)


async def outlives_the_time_limit_of_its_start(_world, block, works):
    async def stay(task_status):
        async with block() as value:
            await trio.sleep(0.5)  # the tasks beside the block open their streams
            task_status.started(value)
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        with trio.fail_after(2):
            value = await nursery.start(stay)
        await trio.sleep(5)
        assert await works(value)
        nursery.cancel_scope.cancel()


async def yield_in(block):
    async with block:
        yield


async def ends_with_its_closed_generator(_world, block, _works):
    async with aclosing(yield_in(block())) as generator:
        await anext(generator)


async def ends_with_a_handler_that_drops_its_generator(world, block, _works):
    async def drop(node):
        await anext(yield_in(block(node)))
        await trio.sleep(0.1)

    world.inside = drop
    with suppress(CallError), trio.fail_after(30):
        await world.me.call(world.run_inside, "k")
    await trio.sleep(BEYOND_A_LEASE)


BLOCK_LAWS = [
    passes_errors_and_context,
    raises_a_bare_cancellation,
    does_not_time_out_a_finished_body,
    works_until_its_cancelled_body_ends,
    outlives_a_lifted_deadline,
    outlives_the_time_limit_of_its_start,
    ends_with_its_closed_generator,
    ends_with_a_handler_that_drops_its_generator,
]
EXCEPTIONS = {
    # A shielded clean-up may wait for the end of the checks or of the watch, and would then hold up a stop.
    ("Registry.announce", works_until_its_cancelled_body_ends),
    ("KeyValue.watch_prefix", works_until_its_cancelled_body_ends),
}
"""The laws that cannot hold. The page of each recipe says so."""


@asynccontextmanager
async def open_world_for(name, cluster, caller):
    async with open_world(cluster, BLOCKS[name].service, "app", caller=caller) as world, prepared(world, name):
        yield world


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Async generator.*garbage collected:ResourceWarning")
@pytest.mark.parametrize("name", BLOCKS)
async def test_a_block_ends_as_one_of_a_lock_does(cluster, seed, name):
    row = BLOCKS[name]
    async with open_world_for(name, cluster, choose(CALLERS, seed, BLOCKS, name)) as world:
        for law in BLOCK_LAWS:
            if (name, law) not in EXCEPTIONS:
                await law(world, lambda caller=world.me: row.open(world, caller), partial(row.works, world))


@pytest.mark.parametrize("caller", CALLERS)
async def test_a_time_limit_around_a_watch_still_ends_a_shielded_reader(cluster, caller):
    async with open_world_for("KeyValue.watch", cluster, caller) as world:
        with trio.move_on_after(2):
            async with world.kv.watch(world.me, "k") as values:
                with trio.fail_after(5, shield=True), pytest.raises(DeadlineExceeded):
                    [value async for value in values]


# ------------------------------------------------------------------------------------------------------------ iterators


async def replace_victims(world, fault):
    for victim in world.victims:
        await trio.sleep(1)
        if fault == "drain":
            await victim.drain()
        else:
            getattr(victim, fault)()
        await trio.sleep(10 if fault == "freeze" else 2)
        await victim.restart()
        await world.cluster.settled()
        await trio.sleep(4)


async def check_feed(world, feed, *, readers=1, patience=math.inf, fault=None):
    found = []

    async def read(items):
        while True:
            with trio.move_on_after(patience):
                if number := feed.number_of(await anext(items)):
                    found.append(number)

    async with feed.open(world, world.me) as items, trio.open_nursery() as nursery:
        for _ in range(readers):
            nursery.start_soon(read, items)
        async with trio.open_nursery() as faults:
            if fault:
                faults.start_soon(replace_victims, world, fault)
            written = 0
            while written < 5 or faults.child_tasks:
                written += 1
                await feed.write(world, written)
                await trio.sleep(0.5)
        await trio.sleep(3)
        nursery.cancel_scope.cancel()
    assert found == (list(range(1, written + 1)) if feed.is_complete else sorted(found))
    assert found[-1:] == [written]


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("name", FEEDS)
async def test_several_tasks_share_an_iterator_which_ends_with_its_block(cluster, seed, name, caller):
    async def read_on(items):
        with pytest.raises((LocalProtocolError, trio.ClosedResourceError, anyio.ClosedResourceError)):
            [item async for item in items]

    feed = FEEDS[name]
    async with open_world_for(name, cluster, caller) as world:
        await check_feed(world, feed, readers=3)
        with trio.fail_after(10):
            async with feed.open(world, world.me), trio.open_nursery() as nursery, feed.open(world, world.me) as items:
                nursery.start_soon(read_on, items)
                nursery.start_soon(read_on, items)
                await trio.sleep(1)


@pytest.mark.parametrize("name", FEEDS)
async def test_waits_that_are_shorter_than_a_round_trip_get_all_items(cluster, seed, name):
    async with open_world_for(name, cluster, CALLERS[1 - seed % 2]) as world:
        with cluster.latency(0.03, 0.03):
            await check_feed(world, FEEDS[name], patience=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("name", FEEDS)
async def test_short_waits_get_all_items_while_nodes_end(cluster, seed, name):
    fault, caller = choose(list(itertools.product(["drain", "crash", "freeze"], CALLERS)), seed, FEEDS, name)
    async with open_world_for(name, cluster, caller) as world:
        await check_feed(world, FEEDS[name], patience=0.2, fault=fault)
