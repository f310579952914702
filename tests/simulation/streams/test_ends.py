"""The errors of streams and their causes, failed sources, and what a drain waits for."""

import gc
import weakref

import pytest
import trio

from swimring import HandlerFailed, StreamLost, StreamReset
from swimring.calls import SessionStream
from tests.support.calls.stream_pairs import WINDOW, expect, logged, read_all, with_pairs


async def failing_source():
    yield b"half"
    await trio.sleep(1)
    raise OSError("the disk is gone")


@pytest.mark.parametrize("is_direct", [False, True])
@with_pairs
async def test_a_reset_keeps_its_class_and_text_and_has_the_error_of_the_handler_as_its_cause(pairs, is_direct):
    if is_direct:
        pairs.caller = pairs.caller.peer(pairs.server.name)
    near, _far = await pairs.stream()
    pairs.end_handler(PermissionError("a private detail"))
    for step in [(near.send, bytes(3 * WINDOW)), (near.receive,), (near.send_eof,)]:
        error = await expect(StreamReset, *step)
        assert type(error) is StreamReset
        assert error.reason == "stream 'pipe' was reset: the handler ended: PermissionError"
        assert repr(error.__cause__) == "PermissionError('a private detail')"


@with_pairs
async def test_send_eof_of_a_channel_has_the_error_of_the_handler_as_its_cause(pairs):
    call, _channel = await pairs.channel()
    pairs.end_handler(KeyError("gone"))
    await trio.sleep(1)
    assert isinstance((await expect(StreamReset, call.send_eof)).__cause__, KeyError)


@with_pairs
async def test_a_failed_download_is_not_caught_as_a_broken_local_channel(pairs):
    pairs.source = failing_source()
    reply = await (await pairs.open(pairs.reply)).result()
    error = await expect(StreamReset, read_all, reply.streams["pipe"])
    assert not isinstance(error, trio.BrokenResourceError)
    assert not issubclass(StreamLost, trio.BrokenResourceError)


@with_pairs
async def test_a_failed_source_wakes_the_readers_of_its_call(pairs):
    call = await pairs.open(pairs.talk.with_streams(file=failing_source()))
    pairs.nursery.start_soon(expect, OSError, call.receive)
    error = await expect(StreamReset, call.streams["file"].receive)
    assert isinstance(error.__cause__, OSError)


@with_pairs
async def test_what_has_arrived_before_a_source_failed_stays_readable(pairs):
    near, far = await pairs.stream(failing_source())
    await far.send(b"receipt")
    await expect(OSError, pairs.call.result)
    assert await near.receive() == b"receipt"


@pytest.mark.parametrize("is_own_call", [False, True])
@pytest.mark.parametrize("then", [trio.lowlevel.checkpoint, trio.sleep_forever])
@pytest.mark.parametrize("first_takes", [4, 45])
@with_pairs
async def test_a_drain_waits_for_the_function_of_a_reply_while_it_has_input(pairs, first_takes, then, is_own_call):
    async def store(stream):
        async for row in stream.objects(int):
            await trio.sleep(0.9 if row else first_takes)
            stored.append(row)
        await then()

    stored = []
    pairs.source = store
    caller = pairs.server.node if is_own_call else pairs.caller
    async with caller.open(pairs.reply) as call:
        rows = (await call.result()).streams["pipe"].objects(int)
        for row in range(5):
            await rows.send(row)
    with trio.fail_after(first_takes + 7):
        await pairs.server.drain()
    assert stored == [*range(5)]


@pytest.mark.parametrize("is_own_call", [False, True])
@pytest.mark.parametrize("set_up_takes", [4, 45])
@with_pairs
async def test_a_drain_waits_for_the_first_read_of_the_function_of_a_reply(pairs, caplog, set_up_takes, is_own_call):
    async def store(stream):
        await trio.sleep(set_up_takes)
        stored.append(await stream.receive())

    stored = []
    pairs.source = store
    caller = pairs.server.node if is_own_call else pairs.caller
    async with caller.open(pairs.reply) as call:
        await (await call.result()).streams["pipe"].send(b"row")
    with trio.fail_after(set_up_takes + 2):
        await pairs.server.drain()
    assert stored == [b"row"]
    assert not logged(caplog, "reply.unread")


@with_pairs
async def test_a_drain_does_not_wait_for_an_idle_function_of_a_reply(pairs):
    async def wait_for_news(stream):
        await stream.receive()
        await trio.sleep_forever()

    pairs.source = wait_for_news
    async with pairs.caller.open(pairs.reply) as call:
        await (await call.result()).streams["pipe"].send(b"topic")
    await trio.sleep(2)
    with trio.fail_after(2):
        await pairs.server.drain()


@with_pairs
async def test_returning_a_received_reply_is_an_error(pairs):
    pairs.source = b"lost on the way"
    with pytest.raises(HandlerFailed, match="relay returns the Reply of another call"):
        await pairs.caller.call(pairs.relay)


@with_pairs
async def test_a_call_that_has_ended_is_freed_without_the_garbage_collector(pairs):
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        async with pairs.caller.open(pairs.pipe.with_streams(pipe=b"x"), "key") as call:
            await read_all(await pairs.lent.receive())
            pairs.end_handler()
            await call.result()
        stream = weakref.ref(call.streams["pipe"])
        del call
        await trio.sleep(1)
        assert stream() is None
    finally:
        if was_enabled:
            gc.enable()


@pytest.mark.parametrize("is_own_call", [False, True])
@with_pairs
async def test_a_drain_gives_up_on_a_function_that_leaves_its_input_unread(pairs, caplog, is_own_call):
    async def never_read(_stream):
        await trio.sleep_forever()

    pairs.source = never_read
    caller = pairs.server.node if is_own_call else pairs.caller
    async with caller.open(pairs.reply) as call:
        await (await call.result()).streams["pipe"].send(b"unread")
    with trio.fail_after(62):  # drain_within, since a long set-up looks the same
        await pairs.server.drain()
    [warning] = logged(caplog, "reply.unread")
    assert "pipe" in warning


@with_pairs
async def test_both_ends_of_a_stream_are_session_streams(pairs):
    near, far = await pairs.stream()
    assert isinstance(near, SessionStream)
    assert isinstance(far, SessionStream)
