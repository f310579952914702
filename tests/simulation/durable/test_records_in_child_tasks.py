"""A handler follows records in a child task, and its stream goes on when the key moves or its node dies."""

from collections.abc import AsyncIterator

import pytest
import trio

from swimring import Request, Service
from swimring.calls import stream_positions

RECORDS = 12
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
    request: Request, buffer: int, *, has_ticks: bool = False, converts: bool = True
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


async def follow_across(cluster, fault, handler, *args, **kwargs):
    """Return the numbers that arrive, and the gaps. The handler is behind its child task when its node ends."""
    nodes = await cluster.start(2, app)
    await cluster.settled()
    owner = cluster.owner_of("k")
    node = next(one for one in nodes if one is not owner).node
    found = []
    with trio.fail_after(100):
        async with node.follow(handler, "k", *args, **kwargs) as items:
            await trio.sleep(0.5)
            await node.call(say, "k", list(range(1, RECORDS + 1)))
            while RECORDS not in found:
                if number := int(await anext(items)):
                    found.append(number)
                if number == 6 and owner.running:
                    await owner.drain() if fault == "drain" else owner.crash()
    return found, items.gaps


@pytest.mark.parametrize("fault", ["drain", "crash"])
@pytest.mark.parametrize("call", [(through_a_safe_channel,), (pumped, 0), (pumped, 100)], ids=["safe", "0", "100"])
async def test_each_record_arrives_once_although_the_child_reads_ahead(cluster, fault, call):
    assert await follow_across(cluster, fault, *call) == (list(range(1, RECORDS + 1)), 0)


async def test_items_of_another_source_do_not_take_the_positions_of_waiting_records(cluster):
    found, gaps = await follow_across(cluster, "crash", pumped, 1, has_ticks=True)
    assert (set(found), gaps) == (set(range(1, RECORDS + 1)), 1)


async def test_unchanged_values_among_the_items_of_another_source_arrive_once(cluster):
    found, _ = await follow_across(cluster, "drain", pumped, 1, has_ticks=True, converts=False)
    assert found == list(range(1, RECORDS + 1))


async def test_records_are_repeated_and_not_lost_if_the_child_is_too_far_ahead(cluster, monkeypatch):
    monkeypatch.setattr(stream_positions, "_MAX_AHEAD", 1000)
    found, gaps = await follow_across(cluster, "crash", pumped, 100)
    assert (set(found), gaps) == (set(range(1, RECORDS + 1)), 1)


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
    found, _ = await follow_across(cluster, "crash", greeted)
    assert found == list(range(1, RECORDS + 1))
