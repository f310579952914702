"""A view that an error leaves sends no clean end, unless its program goes on."""

from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

import pytest
import trio

from swimring import CallError, Channel, Reply, Request, Service, as_trio
from swimring.client import connect
from tests.support.calls.stream_pairs import logged
from tests.support.suite.tiers import marked

WRITERS = "caller", "caller of objects", "handler", "handler of a key", "handler of objects", "reply", "client"


class DiskError(Exception):
    pass


async def clean_up(seconds=2.5):
    with trio.CancelScope(shield=True):
        await trio.sleep(seconds)


async def write_and(end, then):
    async with as_trio(end) as view:
        await view.send(7)
        await trio.sleep(0.1)
        await then()


async def fail():
    await trio.sleep(0.2)
    raise DiskError


# ------------------------------------------------------------------------------------------------ programs that fail


async def fails(end):
    await write_and(end, fail)


async def fails_with_a_clean_up(end):
    try:
        await write_and(end, fail)
    finally:
        await clean_up()


async def times_out_within_a_resource(end):
    @asynccontextmanager
    async def resource():
        try:
            yield
        finally:
            await clean_up()

    async with resource():
        with trio.fail_after(0.3):
            await write_and(end, trio.sleep_forever)


async def is_cancelled_by_a_sibling(end):
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_and, end, trio.sleep_forever)
            nursery.start_soon(fail)
    finally:
        await clean_up()


async def fails_beside_a_slow_sibling(end):
    async def sibling():
        try:
            await trio.sleep_forever()
        finally:
            await clean_up()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write_and, end, fail)
        nursery.start_soon(sibling)


async def fails_beside_a_busy_sibling(end):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write_and, end, fail)
        nursery.start_soon(clean_up)  # like work in a thread, it gets no error before it ends


async def fails_in_a_generator(end):
    async def steps():
        yield await fails_with_a_clean_up(end)

    await anext(steps(), None)


# ----------------------------------------------------------------------------------------------- programs that go on


async def handles_and_ends(end):
    with suppress(DiskError):
        await write_and(end, fail)


async def handles_and_waits(end):
    with trio.move_on_after(0.3):
        await write_and(end, trio.sleep_forever)
    await trio.sleep(10)


async def handles_in_a_task(end):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(handles_and_ends, end)
    await trio.sleep(10)


async def handles_beside_a_sibling_that_backs_off(end):
    async def sibling():
        try:
            await fail()
        except DiskError:
            await trio.sleep(10)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(handles_and_ends, end)
        nursery.start_soon(sibling)


async def handles_in_a_loop_over_errors(end):
    async def errors():
        error = DiskError()
        yield error

    async with aclosing(errors()) as found:
        async for _ in found:
            await handles_and_waits(end)


async def reads_to_the_end_of_its_input(end):
    async def end_of_input():
        raise trio.EndOfChannel

    with suppress(trio.EndOfChannel):
        await write_and(end, end_of_input)
    await trio.sleep(10)


async def read_while(cluster, writer, program):
    """Run ``program`` at ``writer``. Return the items of the other side and the time of their end, if that is clean."""
    app = Service("rows")
    if writer == "handler of a key":
        app.own_keys(int, replicas=0)
    seen = []

    async def read(end):
        began = trio.current_time()
        with suppress(CallError, DiskError, ExceptionGroup):
            rows = [row async for row in end]
            seen.append((rows, trio.current_time() - began))

    caller_writes = writer.startswith(("caller", "client"))
    at_caller, at_handler = (program, read) if caller_writes else (read, program)

    @app.on("channel")
    async def channel(channel: Channel[Any, Any]) -> None:
        await at_handler(channel)

    @app.on("named")
    async def named(request: Request) -> None:
        await at_handler(request.streams["rows"].objects())

    @app.on("reply")
    async def reply(request: Request) -> Reply[None]:
        return Reply(None, {"rows": lambda stream: at_handler(stream.objects())})

    async def call_from(caller):
        with suppress(DiskError, trio.TooSlowError, ExceptionGroup):
            if writer == "reply":
                async with caller.open(reply, "k") as call:
                    await at_caller((await call.result()).streams["rows"].objects())
            elif writer.endswith("objects"):
                async with caller.open(named.with_streams(rows=None), "k") as call:
                    await at_caller(call.streams["rows"].objects())
            else:
                async with caller.open(channel, "k") as call:
                    await at_caller(call)

    async def as_client():
        async with connect(host.node.me.address) as mesh:
            await call_from(mesh)

    [host] = await cluster.start(1, app)
    if writer == "client":
        await (await cluster.run("script", as_client)).wait()
    else:
        await call_from(host.node)
    await trio.sleep(11)
    await cluster.nothing_left()
    return seen


def crossed(*programs):
    """CI gives each program two of the writers, in rotation. The release check has all."""
    chosen = [(WRITERS[(3 * at + step) % len(WRITERS)], each) for at, each in enumerate(programs) for step in (0, 2)]
    others = [(writer, each) for writer in WRITERS for each in programs if (writer, each) not in chosen]
    return [*chosen, *marked(pytest.mark.release, others)]


FAILING = (
    fails,
    fails_with_a_clean_up,
    times_out_within_a_resource,
    is_cancelled_by_a_sibling,
    fails_beside_a_slow_sibling,
    fails_beside_a_busy_sibling,
    fails_in_a_generator,
)
GOING_ON = (
    handles_and_ends,
    handles_and_waits,
    handles_in_a_task,
    handles_beside_a_sibling_that_backs_off,
    handles_in_a_loop_over_errors,
)


@pytest.mark.parametrize(("writer", "program"), crossed(*FAILING))
async def test_the_items_of_a_program_that_fails_never_look_complete(cluster, writer, program):
    assert await read_while(cluster, writer, program) == []


@pytest.mark.parametrize(("writer", "program"), crossed(*GOING_ON))
async def test_the_end_follows_within_a_second_if_the_program_goes_on(cluster, writer, program):
    [(rows, took)] = await read_while(cluster, writer, program)
    assert rows == [7]
    assert took < 1.5


async def test_the_end_of_an_input_is_no_failure(cluster):
    [(_, took)] = await read_while(cluster, "handler", reads_to_the_end_of_its_input)
    assert took < 0.5


@pytest.mark.parametrize("waits_for", ["result", "stream"])
async def test_a_clean_up_that_waits_for_another_call_sends_no_end(cluster, waits_for):
    app = Service("rows")
    stored = []

    @app.on("store")
    async def store(channel: Channel[int, int]) -> None:
        stored.append([row async for row in channel])

    @app.on("report")
    async def report(channel: Channel[int, int]) -> None:
        await trio.sleep(2.5)
        await channel.send(1)

    async def store_and_report(node):
        async with node.open(store, "k") as call:
            try:
                await fails(call)
            finally:
                async with node.open(report, "k") as other:
                    await (other.result() if waits_for == "result" else other.receive())

    [host] = await cluster.start(1, app)
    with pytest.raises(DiskError):
        await store_and_report(host.node)
    await trio.sleep(1)
    assert stored == []


@pytest.mark.parametrize("writer", ["caller", "handler"])
async def test_a_program_may_wait_for_another_stream_of_its_call_while_it_handles_the_error(cluster, writer):
    app = Service("rows")
    totals = []

    async def write(streams):
        try:
            await fails(streams["rows"].objects(int))
        except DiskError:
            totals.append(await streams["total"].receive())

    async def read(streams):
        await streams["total"].send(bytes([row async for row in streams["rows"].objects(int)]))

    at_caller, at_handler = (write, read) if writer == "caller" else (read, write)

    @app.on("total")
    async def total(request: Request) -> None:
        await at_handler(request.streams)

    [host] = await cluster.start(1, app)
    async with host.node.within(2).open(total.with_streams(rows=None, total=None), "k") as call:
        await at_caller(call.streams)
        await call.result()
    assert totals == [b"\7"]


async def fails_in_a_task(end):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fails, end)


@pytest.mark.parametrize("program", [fails, fails_in_a_task])
async def test_a_program_may_wait_for_its_call_while_it_handles_the_error(cluster, program):
    app = Service("rows")

    @app.on("total")
    async def total(request: Request) -> int:
        return sum([row async for row in request.streams["rows"].objects(int)])

    [host] = await cluster.start(1, app)
    async with host.node.within(2).open(total.with_streams(rows=None), "k") as call:
        try:
            await program(call.streams["rows"].objects(int))
        except* DiskError:
            result = await call.result()
    assert result == 7


async def import_in_a_handler(cluster, while_handling, *, has_state=False, keys="with turns", shared=False):
    """Let a handler fail amid an upload, and await ``while_handling``. Return the uploads that have ended cleanly."""
    rows = Service("rows")
    app = Service("imports")
    if keys != "without states":
        rows.own_keys(int, one_at_a_time=keys == "with turns", replicas=0)
    if has_state:
        app.own_keys(int, replicas=0)
    stored = []

    @rows.on("store")
    async def store(channel: Channel[int, int]) -> None:
        stored.append([row async for row in channel])

    @rows.on("count", shared=shared)
    async def count(request: Request) -> None:
        await trio.sleep(2)

    @app.on("run")
    async def run(request: Request) -> None:
        async with request.node.open(store, "table") as call, trio.open_nursery() as nursery:
            nursery.start_soon(count_meanwhile, request.node)
            try:
                await fails(call)
            finally:
                with trio.fail_after(8):
                    await while_handling(request.node, count)

    async def count_meanwhile(node):
        await trio.sleep(0.1)
        await node.call(count, "table")

    [host] = await cluster.start(1, app, rows)
    with pytest.RaisesGroup(CallError):
        await host.node.call(run, "job")
    await trio.sleep(2)
    return stored


@pytest.mark.parametrize("has_state", [False, True])
async def test_a_handler_whose_clean_up_calls_another_key_sends_no_end(cluster, has_state):
    assert await import_in_a_handler(cluster, lambda node, count: node.call(count, "log"), has_state=has_state) == []


@pytest.mark.parametrize("keys", ["without states", "without turns"])
async def test_a_clean_up_that_calls_the_key_of_its_view_sends_no_end_if_that_key_has_no_turn(cluster, keys):
    assert await import_in_a_handler(cluster, lambda node, count: node.call(count, "table"), keys=keys) == []


async def open_for_the_key(node, count):
    async with node.open(count, "table") as call:
        await call.result()


WAYS_TO_CALL = {
    "call": lambda node, count: node.call(count, "table"),
    "call_many": lambda node, count: node.call_many(count, ["table"]),
    "batch": lambda node, count: node.call_many(count, ["log", "table"]),
    "open": open_for_the_key,
}


@pytest.mark.parametrize("way", WAYS_TO_CALL)
async def test_a_handler_may_call_the_key_of_its_view_while_it_handles_the_error(cluster, way):
    assert await import_in_a_handler(cluster, WAYS_TO_CALL[way]) == [[7]]


@pytest.mark.parametrize("way", WAYS_TO_CALL)
async def test_a_clean_up_that_calls_a_slow_shared_handler_of_that_key_sends_no_end(cluster, way):
    assert await import_in_a_handler(cluster, WAYS_TO_CALL[way], shared=True) == []


async def test_an_error_that_is_handled_without_end_lets_the_items_end_with_a_warning(cluster, caplog):
    async def program(end):
        try:
            await fails(end)
        except DiskError:
            await trio.sleep(40)

    [(_, took)] = await read_while(cluster, "handler", program)
    assert 30 < took < 32
    assert len(logged(caplog, "items.ended")) == 1


async def test_a_view_that_a_drain_cuts_does_not_look_complete(cluster):
    app = Service("rows")

    @app.on("export")
    async def export(channel: Channel[int, int]) -> None:
        await write_and(channel, trio.sleep_forever)

    [server] = await cluster.start(1, app)
    [caller] = await cluster.start(1)
    await cluster.settled()
    async with trio.open_nursery() as nursery, caller.node.open(export, "k") as call:
        assert await call.receive() == 7
        nursery.start_soon(server.drain)
        with pytest.raises(CallError):
            await call.receive()


@pytest.mark.parametrize("ends", ["crash", "drain"])
async def test_views_are_left_without_a_further_error_when_their_node_ends(cluster, ends, caplog):
    app = Service("rows")

    @app.on("export")
    async def export(channel: Channel[int, int]) -> None:
        await write_and(channel, trio.sleep_forever)

    @app.task
    async def write(node) -> None:
        async with node.open(export, "k") as call:
            await write_and(call, trio.sleep_forever)

    [host] = await cluster.start(1, app)
    await trio.sleep(1)
    if ends == "crash":
        host.crash()
    else:
        await host.drain()
    await trio.sleep(2)
    assert "RuntimeError" not in caplog.text
    await cluster.nothing_left()


@pytest.mark.parametrize("outcome", ["goes on", "fails", "raises the first error", "raises it in the view"])
async def test_a_view_in_a_fallback_waits_only_for_its_own_error(cluster, outcome):
    app = Service("rows")
    stored = []

    @app.on("store")
    async def store(channel: Channel[int, int]) -> None:
        stored.append([row async for row in channel])

    async def fall_back(call):
        try:
            raise KeyError
        except KeyError as first:
            try:
                async with as_trio(call) as view:
                    await view.send(7)
                    if outcome == "raises it in the view":
                        raise
                    await fail()
            except DiskError:
                if outcome == "fails":
                    raise
                if outcome == "raises the first error":
                    raise first from None
            finally:
                await clean_up()

    [host] = await cluster.start(1, app)
    with suppress(KeyError, DiskError):
        async with host.node.open(store, "k") as call:
            try:
                await fall_back(call)
            finally:
                assert stored == ([[7]] if outcome == "goes on" else [])


@pytest.mark.parametrize("outcome", ["goes on", "fails", "raises the first error"])
async def test_a_view_in_a_second_fallback_waits_only_for_its_own_error(cluster, outcome):
    app = Service("rows")
    stored = []

    @app.on("store")
    async def store(channel: Channel[int, int]) -> None:
        stored.append([row async for row in channel])

    async def fall_back(call, first):
        try:
            raise TimeoutError
        except TimeoutError:
            try:
                await fails(call)
            except DiskError:
                if outcome == "fails":
                    raise
                if outcome == "raises the first error":
                    raise first from None

    [host] = await cluster.start(1, app)
    with suppress(KeyError, DiskError):
        async with host.node.open(store, "k") as call:
            try:
                raise KeyError
            except KeyError as first:
                try:
                    await fall_back(call, first)
                finally:
                    await clean_up()
                    assert stored == ([[7]] if outcome == "goes on" else [])
