"""A handler follows records in a child task, and its stream goes on when the key moves or its node dies."""

import weakref
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import trio

from swimring import HandlerFailed, OwnershipLost, Record, Request, Service
from swimring.calls.streams import stream_positions

RECORDS = 12
UNSHARED = 10_000
"""Python makes a new object for each number of this size."""
app = Service("chats")
lines = app.own_keys(int, durable=True).records("lines", int)


@app.on("say", once=True)
async def say(request: Request, numbers: list[int]) -> None:
    for number in numbers:
        lines.of(request).append(number)


async def values(request):
    async for record in lines.of(request).follow():
        yield record.value


@app.on("safe", idempotent=True, shared=True)
async def through_a_safe_channel(request: Request) -> AsyncIterator[int]:
    async with trio.as_safe_channel(values)(request) as items:
        async for value in items:
            yield value
            await trio.sleep(1)


@app.on("pumped", idempotent=True, shared=True)
async def pumped(
    request: Request, buffer: int, *, has_ticks: bool = False, converts: bool = False
) -> AsyncIterator[int | str]:
    async def pump():
        async for record in lines.of(request).follow():
            await sender.send(str(record.value) if converts else record.value)

    async def tick():
        await trio.sleep(2)  # so the first tick finds records waiting
        while True:
            await sender.send(0)

    sender, receiver = trio.open_memory_channel(buffer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pump)
        if has_ticks:
            nursery.start_soon(tick)
        async for value in receiver:
            yield value
            await trio.sleep(1)


async def follow_across(cluster, fault, handler, *args, base=0, **kwargs):
    """Return the numbers that arrive, and the gaps. The handler is behind its child task when its node ends."""
    nodes = await cluster.start(2, app)
    await cluster.settled()
    owner = cluster.owner_of("k")
    node = next(one for one in nodes if one is not owner).node
    found = []
    with trio.fail_after(100):
        async with node.follow(handler, "k", *args, **kwargs) as items:
            await trio.sleep(0.5)
            await node.call(say, "k", list(range(base + 1, base + RECORDS + 1)))
            while RECORDS not in found:
                if number := int(await anext(items)) % UNSHARED:
                    found.append(number)
                if number == 6 and owner.running:
                    await owner.drain() if fault == "drain" else owner.crash()
    return found, items.gaps


@pytest.mark.parametrize("fault", ["drain", "crash"])
@pytest.mark.parametrize("call", [(through_a_safe_channel,), (pumped, 0), (pumped, 100)], ids=["safe", "0", "100"])
async def test_each_record_arrives_once_although_the_child_reads_ahead(cluster, fault, call):
    assert await follow_across(cluster, fault, *call) == (list(range(1, RECORDS + 1)), 0)


async def test_items_of_another_source_do_not_take_the_positions_of_waiting_records(cluster):
    found, gaps = await follow_across(cluster, "crash", pumped, 1, has_ticks=True, converts=True)
    assert (set(found), gaps) == (set(range(1, RECORDS + 1)), 1)


async def test_unchanged_values_among_the_items_of_another_source_arrive_once(cluster):
    found, _ = await follow_across(cluster, "drain", pumped, 1, has_ticks=True, base=UNSHARED)
    assert found == list(range(1, RECORDS + 1))


async def test_records_are_repeated_and_not_lost_if_the_child_is_too_far_ahead(cluster, monkeypatch):
    monkeypatch.setattr(stream_positions, "_MAX_AHEAD", 1000)
    found, gaps = await follow_across(cluster, "crash", pumped, 100)
    assert (set(found), gaps) == (set(range(1, RECORDS + 1)), 1)


async def test_a_reader_whose_position_was_deleted_starts_over(cluster, caplog):
    [one] = await cluster.start(1, app)
    await one.node.call(say, "k", [7])
    of_earlier_life = "00.lines.1"
    async with one.node.follow(pumped, "k", 0, **{stream_positions.POSITION: of_earlier_life}) as items:
        items.position = of_earlier_life
        assert await anext(items) == 7
    assert "failed" not in caplog.text


@app.on("greeted", idempotent=True, shared=True)
async def greeted(request: Request) -> AsyncIterator[int]:
    async def pump():
        async for value in values(request):
            await sender.send(value)

    sender, receiver = trio.open_memory_channel(100)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pump)
        await trio.sleep(2)  # so the greeting finds records waiting
        yield 0
        async for value in receiver:
            yield value
            await trio.sleep(1)


async def test_a_greeting_does_not_take_the_position_of_a_waiting_record(cluster):
    found, _ = await follow_across(cluster, "crash", greeted, base=UNSHARED)
    assert found == list(range(1, RECORDS + 1))


@app.on("adding", idempotent=True, shared=True)
async def adding(request: Request, added: list[int], *, converts: bool) -> AsyncIterator[int | str]:
    async with trio.as_safe_channel(values)(request) as items:
        async for value in items:
            for item in [*added, str(value) if converts else value]:
                yield item
                await trio.sleep(1)


@app.on("twice", idempotent=True, shared=True)
async def following_twice(request: Request) -> AsyncIterator[int]:
    async def pump(after):
        async for record in lines.of(request).follow(after):
            await sender.send(record.value)

    sender, receiver = trio.open_memory_channel(100)
    async with trio.open_nursery() as nursery:
        for after in 2, 0:
            nursery.start_soon(pump, after)
            await trio.sleep(1)
        async for value in receiver:
            yield value
            await trio.sleep(1)


async def items_around_a_crash(cluster, count, handler, *args, **kwargs):
    """Return the items for the records 1 to 3, whose owner crashes after ``count`` items."""
    nodes = await cluster.start(2, app)
    await cluster.settled()
    owner = cluster.owner_of("k")
    node = next(one for one in nodes if one is not owner).node
    await node.call(say, "k", [1, 2, 3])
    async with node.follow(handler, "k", *args, **kwargs) as items:
        found = {await anext(items) for _ in range(count)}
        owner.crash()
        with trio.move_on_after(30):
            while True:
                found.add(await anext(items))
    return found


@pytest.mark.parametrize("count", [1, 2, 4])
@pytest.mark.parametrize(("added", "kind"), [([0], int), ([0, 0], int), ([0], str), ([0, 1], str)])
async def test_no_record_is_skipped_for_an_item_that_the_handler_adds(cluster, added, kind, count):
    found = await items_around_a_crash(cluster, count, adding, added, converts=kind is str)
    assert found == {*added, *map(kind, [1, 2, 3])}


async def test_no_record_is_skipped_for_one_of_another_iteration(cluster):
    assert await items_around_a_crash(cluster, 1, following_twice) == {1, 2, 3}


@app.on("fan_out")
async def fan_out(request: Request) -> None:
    raise ExceptionGroup("calls", [OwnershipLost("another key has moved") for _ in range(2)])


async def test_a_group_with_the_loss_of_another_key_stays_a_group(cluster):
    [one] = await cluster.start(1, app)
    with pytest.RaisesGroup(HandlerFailed, HandlerFailed):
        await one.node.call(fan_out, "k")


async def test_a_handler_keeps_no_record_that_it_has_skipped_itself(cluster):
    @dataclass
    class Line:
        to: str

    rooms = Service("rooms")
    said = rooms.own_keys(int, durable=True).records("lines", Line)
    skipped = []

    @rooms.on("say", once=True)
    async def say_to(request: Request, users: list[str]) -> None:
        for user in users:
            said.of(request).append(Line(user))

    @rooms.on("mentions", idempotent=True, shared=True)
    async def mentions(request: Request, user: str) -> AsyncIterator[Line]:
        async for record in said.of(request).follow():
            if record.value.to == user:
                yield record.value
            else:
                skipped.append(weakref.ref(record.value))

    (only,) = await cluster.start(1, rooms)
    await only.node.call(say_to, "lobby", ["bob"] * RECORDS)
    async with only.node.follow(mentions, "lobby", "ada") as items:
        with trio.move_on_after(1):
            await anext(items)
        assert [line() for line in skipped[:-1]] == [None] * (RECORDS - 1)  # the handler's variable has the last


async def test_no_record_is_skipped_when_workers_finish_in_another_order(cluster):
    chats = Service("translations")
    texts = chats.own_keys(int, durable=True).records("lines", str)

    @chats.on("say", once=True)
    async def say_text(request: Request, text: str) -> None:
        texts.of(request).append(text)

    @chats.on("watch", idempotent=True, shared=True)
    async def translated(request: Request) -> AsyncIterator[Record[str]]:
        ready, results = trio.open_memory_channel(10)

        async def translate(record):
            await trio.sleep(5 if record.value == "long" else 1)
            await ready.send(Record(record.id, record.value.upper()))

        async def read():
            async for record in texts.of(request).follow():
                nursery.start_soon(translate, record)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            async for result in results:
                yield result

    nodes = await cluster.start(2, chats)
    await cluster.settled()
    owner = cluster.owner_of("k")
    node = next(other for other in nodes if other is not owner).node
    for text in ("long", "short"):
        await node.call(say_text, "k", text)
    with trio.fail_after(60):
        async with node.follow(translated, "k") as items:
            assert (await anext(items)).value == "SHORT"
            owner.crash()
            assert {(await anext(items)).value for _ in range(2)} == {"SHORT", "LONG"}
