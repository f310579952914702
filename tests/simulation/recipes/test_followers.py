"""The law of what is followed: a reader that begins or resumes at any step of a write ends with the right content.

A write is repeated with a reader that begins a little later each time: first before the write, and last after its end.
The network and the database are slow, so that each of their messages is a step. The seed chooses the reader's place.
"""

from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count, groupby

import pytest
import trio

from swimring import Missed, Request, Service
from swimring.recipes import KeyValue, Presence, Topics
from swimring.recipes._shared.topic_filters import partition_of
from tests.support.suite.tiers import all_but_first, marked

HOP = 0.01
"""Seconds that each message takes."""
HEAD_STARTS = (9.5, 3.5, 1.5, 0.5)
"""Hops by which a reader begins before the write, which then overtakes its remaining messages."""
QUIET = 2.0
"""Seconds without an item after which a reader has all."""


async def rest_of(items):
    found = []
    while True:
        with trio.move_on_after(QUIET) as scope:
            found.append(await anext(items))
        if scope.cancelled_caught:
            return found


async def all_of(items, *, until):
    """Read until a while after the event. The reading begins at once, since only that opens a `watch`."""
    found = []

    async def read():
        async for item in items:
            found.append(item)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        await until.wait()
        await trio.sleep(QUIET)
        nursery.cancel_scope.cancel()
    return found


async def at_each_step(cluster, write, read, *, prepare=None, is_durable, step=HOP):
    """Return the readings by their delay. Each gets a new name, and an event that is set when its write has ended."""
    readings = {}

    async def begin():
        name = f"k{len(readings)}"
        return name, trio.Event(), None if prepare is None else await prepare(name)

    async def write_and_end(name, ended):
        await write(name)
        ended.set()

    async def read_at(delay, *arguments):
        readings[delay] = await read(*arguments)

    for hops in HEAD_STARTS:
        name, ended, prepared = await begin()
        async with trio.open_nursery() as nursery:
            with cluster.latency(HOP, HOP):
                nursery.start_soon(read_at, -hops * HOP, name, ended, prepared)
                await trio.sleep(hops * HOP)
            await write_and_end(name, ended)

    for number in count():
        name, ended, prepared = await begin()
        delay = (number + 0.5) * step
        async with trio.open_nursery() as nursery:
            with cluster.latency(HOP, HOP):
                # Only the write finds the database slow, so the reader's queries overtake it.
                with cluster.slow_storage(3 * HOP, 3 * HOP) if is_durable else nullcontext():
                    nursery.start_soon(write_and_end, name, ended)
                    await trio.sleep(delay)
                is_last = ended.is_set()
            await read_at(delay, name, ended, prepared)
        if is_last:
            break
    assert number >= 2
    return readings


def wrong(readings, is_right):
    return {step: reading for step, reading in readings.items() if not is_right(reading)}


async def writer_and_reader(cluster, service, seed):
    machines = await cluster.start(3, service)
    await cluster.settled()
    return machines[0].node, machines[seed % 3].node


def sampled(name, *cases):
    """Parametrise a test. CI runs the first case, and the release check all."""
    return pytest.mark.parametrize(name, all_but_first(pytest.mark.release, cases))


STORAGES = sampled("durable", pytest.param(True, id="durable"), pytest.param(False, id="memory"))


@STORAGES
@sampled("write", "create", "slow handler", "slow transaction", "replace", "delete", "recreate")
@sampled("follower", "watch_prefix", "watch")
async def test_a_watch_ends_with_the_stored_value(cluster, seed, follower, write, durable):
    store = KeyValue("kv", int, durable=durable)

    async def put_and_wait(request: Request) -> None:
        await store.of(request).put(2)
        await trio.sleep(60)

    @store.on("recreate", once=True, cancellable=True)
    async def recreate(request: Request) -> None:
        await store.of(request).delete()
        await trio.sleep(2 * HOP)
        await store.of(request).put(2)

    slow = store.on("slow", once=write == "slow transaction", cancellable=write == "slow transaction" or None)(
        put_and_wait
    )
    writer, reader = await writer_and_reader(cluster, store, seed)
    writes = {
        "create": lambda key: store.put(writer, key, 2),
        "replace": lambda key: store.put(writer, key, 2),
        "delete": lambda key: store.delete(writer, key),
        "recreate": lambda key: writer.within(100).call(recreate, key),
    }

    async def prepare(name):
        if write in {"replace", "delete", "recreate"}:
            await store.put(writer, f"{name}/", 1)

    async def read(name, ended, _):
        async with getattr(store, follower)(reader, f"{name}/") as items:
            *_, last = await all_of(items, until=ended)
        return last if follower == "watch" else last.get(f"{name}/")

    call = writes.get(write, lambda key: writer.within(100).call(slow, key))
    step = HOP if write in writes else 20
    readings = await at_each_step(
        cluster, lambda name: call(f"{name}/"), read, prepare=prepare, is_durable=durable, step=step
    )
    assert not wrong(readings, lambda value: value == (None if write == "delete" else 2))


@STORAGES
@sampled("follower", "watch_prefix", "watch", "subscribe")
async def test_a_reader_whose_key_moves_during_a_write_gets_that_write_once(cluster, seed, follower, durable):
    is_topic = follower == "subscribe"
    service = Topics("news", int, durable=durable) if is_topic else KeyValue("kv", int, durable=durable)
    writer, reader = await writer_and_reader(cluster, service, seed)

    async def collect(name, task_status):
        found = []
        async with getattr(service, follower)(reader, name) as items:
            if not is_topic:
                await anext(items)
            task_status.started(found)
            async for item in items:
                found.append(item)

    async def move(name, ended, found):
        key = str(partition_of(f"{name}/", levels=2)) if is_topic else f"{name}/"
        owner = cluster.owner_of(key, service).node
        await owner.cordon()
        await ended.wait()
        await trio.sleep(QUIET)
        await owner.uncordon()
        await cluster.settled()
        if follower == "watch":  # it yields the present value again after each move
            return [value for value, _ in groupby(found) if value is not None]
        return payloads(found) if is_topic else [values.get(key) for values in found]

    write = service.publish if is_topic else service.put
    async with trio.open_nursery() as readers:
        readings = await at_each_step(
            cluster,
            lambda name: write(writer, f"{name}/", 2),
            move,
            prepare=lambda name: readers.start(collect, f"{name}/"),
            is_durable=durable,
        )
        readers.cancel_scope.cancel()
    assert not wrong(readings, lambda found: found == [2])


def payloads(items):
    return ["Missed" if isinstance(item, Missed) else item.payload for item in items]


@STORAGES
@sampled("handled", 1, 0, 2, pytest.param(None, id="begins"))
async def test_a_subscriber_gets_each_message_once(cluster, seed, handled, durable):
    news = Topics("news", int, keep=5, durable=durable)
    writer, reader = await writer_and_reader(cluster, news, seed)

    async def prepare(topic):
        for number in 0, 1:
            await news.publish(writer, topic, number)
        if handled is None:
            return [], ""
        async with news.subscribe(reader, topic, last=5) as messages:
            return [await anext(messages) for _ in range(handled)], messages.position

    async def read(topic, ended, prepared):
        earlier, position = prepared
        async with news.subscribe(reader, topic, last=5, after=position) as messages:
            return payloads([*earlier, *await all_of(messages, until=ended)])

    readings = await at_each_step(
        cluster, lambda topic: news.publish(writer, topic, 2), read, prepare=prepare, is_durable=durable
    )
    assert not wrong(readings, lambda found: found == [0, 1, 2])


@sampled("durable", pytest.param(False, id="memory"), pytest.param(True, id="durable"))
@pytest.mark.parametrize(
    "absence", ["a quiet key", "a restart", *marked(pytest.mark.release, ["a busy topic", "a restart and a quiet key"])]
)
@sampled("handled", 2, 0, 3)
async def test_a_subscriber_that_resumes_after_each_item_gets_each_kept_message_once(
    cluster, handled, absence, durable
):
    news = Topics("news", int, keep=30, durable=durable)
    (machine,) = await cluster.start(1, news)
    for number in range(3):
        await news.publish(machine.node, "room/7/chat", number)
    async with news.subscribe(machine.node, "room/7/chat", last=30) as messages:
        found = payloads([await anext(messages) for _ in range(handled)])
        position = messages.position

    if "restart" in absence:
        await machine.drain()
        await machine.restart()
    for _ in range(120 if "busy" in absence else 0):
        await news.publish(machine.node, "room/7/typing", -1)
    later = range(3, 20 if "quiet" in absence else 6)
    for number in later:
        await trio.sleep(4000 if "quiet" in absence else 0)  # the key closes, so each message has its own epoch
        await news.publish(machine.node, "room/7/chat", number)

    for _ in range(3 + len(later)):
        async with news.subscribe(machine.node, "room/7/chat", last=30, after=position) as messages:
            with trio.move_on_after(QUIET):
                async for message in messages:
                    if not isinstance(message, Missed):
                        found.append(message.payload)
                        break
            position = messages.position
    is_log_lost = "restart" in absence and not durable
    assert found == [*range(handled if is_log_lost else 3), *later]


@sampled("write", "join", "update", "leave")
async def test_a_watch_of_a_place_ends_with_the_people_who_are_there(cluster, seed, write):
    room = Presence("room", int)
    writer, reader = await writer_and_reader(cluster, room, seed)

    async def attend(place, value, task_status):
        left = trio.Event()
        with trio.CancelScope() as scope:
            async with room.join(writer, place, "ada", value) as me:
                task_status.started((me, scope, left))
                await trio.sleep_forever()
        left.set()

    async with trio.open_nursery() as guests:
        present = {}

        async def prepare(place):
            if write != "join":
                present[place] = await guests.start(attend, place, 1)

        async def change(place):
            if write == "join":
                await guests.start(attend, place, 2)
            elif write == "update":
                await present[place][0].update(2)
            else:
                _, scope, left = present[place]
                scope.cancel()
                await left.wait()
            await trio.sleep(3 * HOP)  # the report to the owner of the place may follow

        async def read(place, ended, _):
            async with room.watch(reader, place) as changes:
                return (await all_of(changes, until=ended))[-1].present

        readings = await at_each_step(cluster, change, read, prepare=prepare, is_durable=False)
        guests.cancel_scope.cancel()
    assert not wrong(readings, lambda people: people == ({} if write == "leave" else {"ada": 2}))


# ----------------------------------------------------------------------------------------------- records and searches


@dataclass
class Chat:
    updated: int = 0
    text: str = ""


app = Service("chats")
chats = app.own_keys(Chat, durable=True, find_by=["updated"])
lines = chats.records("lines", bytes)
SIZES = {"many": (150, 100, 1), "large": (2, 8, 100_000)}
"""The records before a save, those in it, and their bytes. One query ends among those in the save."""


@app.on("say", once=True)
async def say(request: Request, times: int, size: int) -> None:
    lines.of(request).put("title", b"")
    for _ in range(times):
        lines.of(request).append(bytes(size))


@app.on("follow", idempotent=True, shared=True)
async def follow(request: Request, after: int) -> AsyncIterator[int]:
    async for record in lines.of(request).follow(after):
        yield record.id


@app.on("page", idempotent=True, shared=True)
async def page(request: Request, limit: int, *, reverse: bool) -> list[int | str]:
    return [record.id for record in await lines.of(request).page(limit=limit, reverse=reverse)]


@app.on("touch", idempotent=True)
async def touch(request: Request, time: int) -> None:
    chats.of(request).state = Chat(time, "x" * 50_000)


@sampled("size", "large", "many")
@pytest.mark.parametrize("reader", ["follow", "page", *marked(pytest.mark.release, ["resumed follow", "reverse page"])])
async def test_records_have_no_hole_while_the_answer_to_a_save_is_late(cluster, reader, size):
    before, added, length = SIZES[size]
    node = (await cluster.start(1, app))[0].node
    limit = before + added * 3 // 4
    all_ids = [*range(1, before + added + 1)]

    async def read(key):
        if "follow" in reader:
            after = 1 if "resumed" in reader else 0
            async with node.follow(follow, key, after) as numbers:
                return [*range(1, after + 1), *await rest_of(numbers)] == all_ids
        is_reverse = reader == "reverse page"
        either = ([*all_ids[:last], "title"][:: -1 if is_reverse else 1][:limit] for last in (before, before + added))
        return await node.call(page, key, limit, reverse=is_reverse) in either

    is_right = {}
    for step in range(8):
        key = f"k{step}"
        await node.call(say, key, before, length)
        async with trio.open_nursery() as nursery:
            with cluster.slow_storage(HOP, HOP):  # the way to the database
                nursery.start_soon(node.call, say, key, added, length)
                await trio.sleep(HOP / 2)
            with cluster.slow_storage(10 * HOP, 10 * HOP):  # the way back
                await trio.sleep(HOP)
            with cluster.slow_storage(HOP, HOP):
                await trio.sleep(1.5 * step * HOP)
                is_right[step] = await read(key)
    assert not wrong(is_right, bool)


async def test_a_page_of_several_queries_has_the_order_of_one_moment_while_keys_change(cluster):
    node = (await cluster.start(1, app))[0].node
    for key in range(12):
        await node.call(touch, key, key)

    orders = [[str(key) for key in range(12)]]

    async def talk():
        for time in count(100):
            moved = str(time % 12)
            orders.append([key for key in orders[-1] if key != moved] + [moved])
            await node.call(touch, moved, time)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(talk)
        pages = [await node.find(chats, order="updated") for _ in range(5)]
        nursery.cancel_scope.cancel()
    for found in pages:  # a state may be newer than its place
        assert [str(key) for key in found.states] in orders
