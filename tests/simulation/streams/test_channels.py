"""Channels and items with several tasks, cancelled sends, and a `result` that waits behind unread items."""

from contextlib import suppress

import pytest
import trio

from swimring import ByteStream
from tests.support.calls.stream_pairs import WINDOW, expect, logged, with_pairs

pytestmark = pytest.mark.quick


async def shared_by_three(end):
    async def read(share):
        with suppress(trio.EndOfChannel):
            while True:
                share.append(await end.receive())

    shares = [], [], []
    async with trio.open_nursery() as nursery:
        for share in shares:
            nursery.start_soon(read, share)
    assert all(shares)
    return sorted(item for share in shares for item in share)


@pytest.mark.parametrize("direction", [1, -1], ids=["up", "down"])
@with_pairs
async def test_many_senders_and_receivers_share_a_channel_and_the_end_waits_behind_the_items(pairs, direction):
    sender, receiver = (await pairs.channel())[::direction]
    items = [bytes([number]) * 200_000 for number in range(9)]
    for item in items:
        pairs.nursery.start_soon(sender.send, item)
    await trio.sleep(1)
    pairs.nursery.start_soon(sender.send_eof)
    assert await shared_by_three(receiver) == items


@pytest.mark.parametrize("way", ["open", "follow"])
@with_pairs
async def test_tasks_share_what_a_handler_yields(pairs, way):
    async with getattr(pairs.caller, way)(pairs.count, "key", 12, 0.01) as items:
        assert await shared_by_three(items) == [*range(12)]


@with_pairs
async def test_a_cancelled_receiver_leaves_its_place_to_the_next(pairs):
    async def give_up():
        with trio.move_on_after(1):
            await call.receive()
        await channel.send("late")

    call, channel = await pairs.channel()
    pairs.nursery.start_soon(give_up)
    await trio.sleep(0.5)
    assert await call.receive() == "late"


@with_pairs
async def test_helpers_for_iterators_find_no_aclose_that_would_end_the_call(pairs):
    stream, _ = await pairs.stream()
    ends = [*await pairs.channel(), await pairs.open(pairs.count, 1), stream.objects()]
    assert [end for end in ends if hasattr(end, "aclose")] == []


def test_the_stand_in_of_a_unit_test_needs_only_the_released_members():
    members = {name for base in ByteStream.__mro__ for name in vars(base) if not name.startswith("_")}
    methods = {"receive", "send", "send_eof", "objects", "checkpoint", "reset"}
    assert members == methods | {"sent", "item_limit", "peer_item_limit"}


@pytest.mark.parametrize("size", [3_000, WINDOW // 4 - 100])
@with_pairs
async def test_a_cancelled_send_of_a_small_item_has_sent_nothing(pairs, size):
    call, channel = await pairs.channel()
    sent = 0
    with trio.move_on_after(1):
        while True:
            await call.send(bytes(size))
            sent += 1
    await call.send_eof()
    assert len([item async for item in channel]) == sent


@with_pairs
async def test_a_cancelled_send_of_a_large_item_raises_and_the_next_send_completes_it(pairs):
    call, channel = await pairs.channel()
    for item in (bytes(900_000), "never begun"):
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await channel.send(item)
    pairs.nursery.start_soon(channel.send, "next")
    assert [await call.receive(), await call.receive()] == [bytes(900_000), "next"]


@with_pairs
async def test_a_handler_that_gives_up_on_its_consumer_leaves_nothing_to_wait_for(pairs):
    call, channel = await pairs.channel()
    await channel.send("whole")
    with trio.move_on_after(1):
        await channel.send(bytes(900_000))
    pairs.end_handler("evicted")
    with trio.fail_after(5):
        await pairs.server.drain()
    assert [item async for item in call] == ["whole"]
    assert await call.result() == "evicted"


@with_pairs
async def test_tasks_in_result_take_no_items_in_and_warn_once(pairs, caplog):
    call, channel = await pairs.channel()
    for _ in range(2):
        pairs.nursery.start_soon(call.result)
    with trio.move_on_after(35):
        while True:
            await channel.send(bytes(100_000))
    assert channel.begun == WINDOW // 100_000
    [warning] = logged(caplog, "items.unread")
    assert "pairs:talk" in warning
    pairs.end_handler()


@pytest.mark.parametrize(("size", "reads"), [(10_000, True), (10, False)], ids=["slow reader", "few items"])
@with_pairs
async def test_result_does_not_warn_while_the_handler_can_go_on(pairs, caplog, size, reads):
    call, channel = await pairs.channel()
    pairs.nursery.start_soon(call.result)
    for _ in range(50):
        await channel.send(bytes(size))
    for _ in range(5):
        await trio.sleep(7)
        if reads:
            await call.receive()
    assert logged(caplog, "items.unread") == []
    pairs.end_handler()


@with_pairs
async def test_send_eof_stops_another_task_that_waits_to_send_bytes(pairs):
    near, _far = await pairs.stream()
    pairs.nursery.start_soon(expect, trio.ClosedResourceError, near.send, bytes(2 * WINDOW))
    await trio.sleep(1)
    await near.send_eof()
