"""The conditions of the advice about streams, contracts and the checks of a test."""

from collections.abc import AsyncIterator

import pytest
import trio

from swimring import CallError, OwnershipLost, Request, Service
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


def new_counter(**options):
    app = Service("counter")
    counts = app.own_keys(int, **{"replicas": 0} | options)

    @app.on("add", once=True)
    async def add(request: Request, count: int) -> int:
        counts.of(request).state += count
        return counts.of(request).state

    return app, counts, add


@pytest.mark.parametrize(("says_goodbye", "after_drain"), [(True, ["goodbye"]), (False, ["1"])])
async def test_a_goodbye_ends_a_followed_stream(cluster, says_goodbye, after_drain):
    app, counts, add = new_counter(durable=True)

    @app.on("watch", shared=True)
    async def watch(request: Request) -> AsyncIterator[str]:
        try:
            async for count in counts.of(request).changes():
                yield str(count)
        except OwnershipLost:
            if not says_goodbye:
                raise
            yield "goodbye"

    await cluster.start(2, app)
    [caller] = await cluster.start(1, Service("caller"))
    await cluster.settled()
    received = []

    async def follow():
        async with caller.node.follow(watch, "k") as items:
            async for item in items:
                received.append(item)

    with trio.move_on_after(10) as patience:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            await trio.sleep(1)
            await cluster.owner_of("k", app).drain()
            await caller.node.call(add, "k", 1)
    assert received[-1:] == after_drain
    assert patience.cancelled_caught != says_goodbye


@pytest.mark.parametrize("shared", [False, True])
async def test_an_open_stream_blocks_its_key_unless_it_is_shared(cluster, shared):
    app, _, add = new_counter()

    @app.on("news", shared=shared)
    async def news(_request: Request) -> AsyncIterator[str]:
        yield "hello"
        await trio.sleep_forever()

    [one] = await cluster.start(1, app)
    async with one.node.open(news, "k") as items:
        await anext(items)
        with trio.move_on_after(5) as patience:
            await one.node.call(add, "k", 1)
    assert patience.cancelled_caught != shared


@pytest.mark.parametrize("sends_eof", [False, True])
async def test_the_answer_of_a_channel_ends_only_after_send_eof(cluster, sends_eof):
    streams = program_of("guide/streams.md", "# test_streams.py", "async def lengths")
    [one] = await cluster.start(1, streams.app)
    with trio.move_on_after(5) as patience:
        async with one.node.open(streams.lengths, "k") as call:
            await call.send("ring")
            if sends_eof:
                await call.send_eof()
            assert [length async for length in call] == [4]
            assert await call.result() == "done"
    assert patience.cancelled_caught != sends_eof


async def test_a_handler_that_gains_once_refuses_old_callers_without_a_key(cluster):
    app, _, _ = new_counter()
    api = Service("counter", contract=True)

    @api.on("add")
    async def add(request: Request, count: int) -> int:
        raise NotImplementedError

    [one] = await cluster.start(1, app)
    assert await one.node.call(add, "k", 1) == 1
    with pytest.raises(CallError, match="once"):
        await one.node.call(add, None, 1)


async def test_a_handler_that_always_raises_can_leave_no_failure_unexplained(cluster):
    app = Service("broken")

    @app.on("get")
    async def get(request: Request) -> int:
        raise OSError(request.key_text)

    await cluster.start(1, app)
    async with cluster.load(lambda node, number: node.call(get, number), rate=10) as load:
        await trio.sleep(2)
    assert load.failed > 0
    assert (load.acknowledged, load.failed_unexplained) == (0, 0)


async def test_the_writes_of_one_side_of_a_partition_are_lost(cluster):
    app, _, add = new_counter(replicas=1)
    first, second = await cluster.start(2, app)
    await cluster.settled()
    with cluster.partition(first, second):
        await trio.sleep(60)
        await first.node.call(add, "k", 1)
        await second.node.call(add, "k", 2)
    await cluster.settled()
    await trio.sleep(1)
    assert await first.node.call(add, "k", 0) in (1, 2)
