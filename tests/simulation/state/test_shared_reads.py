"""A handler with ``shared=True`` takes no turn, sees the last committed state, and cannot write."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pydantic
import pytest
import trio

from swimring import CallError, ConfigError, NoSuchKey, OwnershipLost, Reminder, Request, Service
from swimring.testing import run_simulation
from tests.support.simulation.settled_cluster import settled_cluster


@dataclass
class Chat:
    words: list[str] = field(default_factory=list)


app = Service("chat")
chats = app.own_keys(Chat, replicas=1)
views: list[Chat] = []


@app.on("answer")
async def answer(request: Request, words: list[str]) -> AsyncIterator[str]:
    own = chats.of(request)
    for word in words:
        own.state.words.append(word)
        await trio.sleep(1)
        yield word
    await own.checkpoint()


@app.on("history", shared=True)
async def history(request: Request, work: float = 0.0) -> list[str]:
    await trio.sleep(work)
    return chats.of(request).state.words


@app.on("history in turn", once=False)
async def history_in_turn(request: Request) -> list[str]:
    return chats.of(request).state.words


@app.on("ask itself", once=False)
async def ask_itself(request: Request) -> list[str]:
    chats.of(request).state.words.append("not kept")
    return await request.node.call(history, request.key)


@app.on("remove")
async def remove(request: Request) -> None:
    await chats.of(request).delete()


@app.on("scribble", shared=True)
async def scribble(request: Request, how: str) -> None:
    own = chats.of(request)
    views.append(own.view)
    own.state.words.append("scribbled")
    if how == "assign":
        own.state = Chat()
    elif how == "turn":
        own.turn()
    elif how == "forget_reminder":
        await own.forget_reminder("any")
    elif how:
        await getattr(own, how)()


async def say(node, *words):
    async with node.open(answer, "k", list(words)) as items:
        async for _ in items:
            pass


def slow_turns(caplog):
    return [one.getMessage() for one in caplog.records if getattr(one, "event", "") == "turn.slow"]


def test_a_shared_read_does_not_wait_for_a_streamed_answer_and_sees_none_of_it(seed: int, caplog) -> None:
    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, nodes), trio.open_nursery() as nursery:
            node = nodes[0].node
            assert await node.call(history, "k") == []
            await say(node, "hello")
            nursery.start_soon(say, node, *["a", "long", "answer", "of", "many", "words"])
            for _ in range(2):
                await trio.sleep(2.5)
                with trio.fail_after(0.1):
                    assert await node.call(history, "k") == ["hello"]
            await trio.sleep(2)
            assert len(await node.call(history, "k")) == 7

    run_simulation(scenario, seed=seed)
    assert slow_turns(caplog) == []


def test_a_slow_shared_read_delays_no_write_and_keeps_its_state(seed: int) -> None:
    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, nodes), trio.open_nursery() as nursery:
            node = nodes[0].node

            async def read() -> None:
                assert await node.call(history, "k", 10) == []

            nursery.start_soon(read)
            await trio.sleep(1)
            with trio.fail_after(2):
                await say(node, "hello")

    run_simulation(scenario, seed=seed)


def test_the_log_names_a_handler_that_keeps_others_waiting_once(seed: int, caplog) -> None:
    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, nodes):
            for words in ("short", "a long answer of many words", "and another one just as long"):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(say, nodes[0].node, *words.split())
                    await trio.sleep(0.5)
                    await nodes[0].node.call(history_in_turn, "k")
                assert len(slow_turns(caplog)) == (words != "short")

    run_simulation(scenario, seed=seed)
    assert "chat:answer has kept other calls of key 'k' waiting" in slow_turns(caplog)[0]


def test_the_log_advises_shared_for_a_reminder_that_keeps_others_waiting(seed: int, caplog) -> None:
    alarms = Service("alarms")
    keys = alarms.own_keys(int, replicas=0)

    @alarms.on("set")
    async def set_alarm(request: Request) -> None:
        await keys.of(request).remind("ring", after=0)

    @keys.on_reminder("ring", once=False)
    async def ring(request: Request, reminder: Reminder) -> None:
        await trio.sleep(5)

    async def scenario() -> None:
        async with settled_cluster(1, alarms) as (_, nodes):
            for _ in range(2):
                await nodes[0].node.call(set_alarm, "k")
                await trio.sleep(1)

    run_simulation(scenario, seed=seed)
    (warning,) = slow_turns(caplog)
    assert ("reminder ring has kept" in warning, "shared=True" in warning) == (True, True)


def test_reminders_that_call_each_other_s_keys_get_on_with_a_time_limit(seed, caplog) -> None:
    pairs = Service("pairs")
    counts = pairs.own_keys(int, durable=True)

    @pairs.on("add", once=True)
    async def add(request: Request, by: int) -> int:
        counts.of(request).state += by
        return counts.of(request).state

    @pairs.on("pair", once=True)
    async def pair(request: Request, other: str) -> None:
        await counts.of(request).remind("report", data=other, after=1)

    @counts.on_reminder("report", once=False)
    async def report(request: Request, reminder: Reminder[str]) -> None:
        await trio.sleep(0.5)  # until the other reminder has its turn, too
        await request.node.within(5).call(add, reminder.data, 1)

    async def scenario() -> None:
        async with settled_cluster(2, pairs) as (_, nodes):
            node = nodes[0].node
            await node.call(pair, "a", "b")
            await node.call(pair, "b", "a")
            await trio.sleep(60)
            assert [await node.within(1).call(add, key, 0) for key in "ab"] == [1, 1]

    run_simulation(scenario, seed=seed)
    assert "swimring state restart pairs" in slow_turns(caplog)[0]


@pytest.mark.loses_data_on_purpose
def test_a_shared_handler_cannot_write(seed: int) -> None:
    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, nodes):
            node = nodes[0].node
            await say(node, "hello")
            views.clear()
            with pytest.raises(CallError, match="which is a copy"):
                await node.call(scribble, "k", "")
            for how in ("assign", "checkpoint", "delete", "forget_reminder", "turn"):
                with pytest.raises(CallError, match="shared=True cannot write"):
                    await node.call(scribble, "k", how)
            assert await node.call(history, "k") == await node.call(history_in_turn, "k") == ["hello"]
            assert all(one is views[0] for one in views), "the view is decoded once"

    run_simulation(scenario, seed=seed)


def test_a_handler_can_call_a_shared_one_of_its_own_key_and_a_deleted_key_reads_as_new(seed: int) -> None:
    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, nodes):
            node = nodes[0].node
            await say(node, "hello")
            assert await node.call(ask_itself, "k") == ["hello"]
            await node.call(remove, "k")
            assert await node.call(history, "k") == []

    run_simulation(scenario, seed=seed)


def test_a_handler_with_once_cannot_be_shared() -> None:
    with pytest.raises(ConfigError, match="cannot write"):

        @Service("chat").on("say", once=True, shared=True)
        async def say(request: Request) -> None: ...


@pytest.mark.parametrize("durable", [False, True])
async def test_a_shared_handler_without_an_answer_fails_if_it_changes_its_copy(cluster, durable):
    class Cart(pydantic.BaseModel):
        items: set[str] = {"tea", "milk"}

    shop = Service("shop")
    carts = shop.own_keys(Cart, durable=durable)

    @shop.on("add", shared=True)
    async def add(request: Request, item: str) -> None:
        carts.of(request).state.items.add(item)

    (one,) = await cluster.start(1, shop)
    await one.node.call(add, "ada", "tea")  # changes nothing
    with pytest.raises(CallError, match="shop:add has shared=True, and has changed"):
        await one.node.call(add, "ada", "bread")


def open_rooms(**options):
    service = Service("rooms")
    rooms = service.own_keys(list[str], durable=True, **options)
    lines = rooms.records("lines", str)

    @service.on("admit", once=True)
    async def admit(request: Request, members: list[str] | None) -> None:
        if members is None:
            await rooms.of(request).delete()
        else:
            rooms.of(request).state = members
            lines.of(request).append("the members have changed")

    @service.on("watch", idempotent=True, shared=True)
    async def watch(request: Request, source: str, read: str) -> AsyncIterator[list[str]]:
        own = rooms.of(request)
        async for _ in own.changes() if source == "key" else lines.of(request).follow():
            yield getattr(own, read)

    @service.on("read twice", idempotent=True, shared=True)
    async def read_twice(request: Request) -> AsyncIterator[list[str]]:
        yield rooms.of(request).view
        await trio.sleep(1)
        yield rooms.of(request).view

    return service, admit, watch, read_twice


@pytest.mark.parametrize("read", ["view", "state"])
@pytest.mark.parametrize("source", ["key", "records"])
async def test_a_follower_sees_the_last_commit(cluster, source, read):
    service, admit, watch, _ = open_rooms()
    [one] = await cluster.start(1, service)
    await one.node.call(admit, "lobby", ["ada", "bob"])
    async with one.node.open(watch, "lobby", source, read) as items:
        assert await anext(items) == ["ada", "bob"]
        await one.node.call(admit, "lobby", ["ada"])
        assert await anext(items) == ["ada"]


@pytest.mark.parametrize(
    ("options", "outcome"),
    [({}, []), ({"auto_create": False}, NoSuchKey), ({"initial": lambda _key: []}, OwnershipLost)],
)
async def test_a_follower_does_not_see_a_deleted_state(cluster, options, outcome):
    service, admit, watch, _ = open_rooms(**options)
    [one] = await cluster.start(1, service)
    await one.node.call(admit, "lobby", ["bob"])
    try:
        async with one.node.open(watch, "lobby", "key", "view") as items:
            await anext(items)
            await one.node.call(admit, "lobby", None)
            seen = await anext(items)
    except (NoSuchKey, OwnershipLost) as error:
        seen = type(error)
    assert seen == outcome


async def test_a_handler_that_does_not_follow_keeps_one_state(cluster):
    service, admit, _, read_twice = open_rooms()
    [one] = await cluster.start(1, service)
    await one.node.call(admit, "lobby", ["bob"])
    async with one.node.open(read_twice, "lobby") as items:
        first = await anext(items)
        await one.node.call(admit, "lobby", [])
        assert await anext(items) == first
