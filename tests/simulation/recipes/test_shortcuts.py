"""`get_many` and `people` take shortcuts, which return what the ordinary commands would."""

from collections import Counter
from uuid import UUID

import pytest
import trio

from swimring import CallError, Overloaded, Request
from swimring.mux import Limits
from swimring.recipes import Entry, KeyValue, Presence
from tests.support.access.access_teams import ACCESS, logged, teams  # noqa: F401 - a fixture

VALUES = {f"k{number}": number for number in range(30)}


def handled(cluster, service):
    """Count the commands of ``service`` that have run since the last time."""
    commands = [event.command.split() for event in cluster.call_log.events if event.verb == "handled"]
    cluster.call_log.events.clear()
    return Counter(command[1] for command in commands if command[0] == service.name)


@pytest.mark.quick
@pytest.mark.parametrize("place", [{"replicas": 1}, {"durable": True}])
async def test_open_keys_take_one_call_for_each_owner(cluster, place):
    store = KeyValue("kv", int, **place)
    first, _ = await cluster.start(2, store)
    await cluster.settled()
    await store.put_many(first.node, VALUES)
    await store.delete(first.node, "k3")
    handled(cluster, store)
    found = await store.get_many(first.node, [*VALUES, "never"])
    assert [*found.items()] == [(key, value) for key, value in VALUES.items() if key != "k3"]
    calls = handled(cluster, store)
    assert calls["swimring.get_many"] == 2
    assert calls["get"] <= 2


@pytest.mark.parametrize("place", [{"replicas": 1}, {"durable": True}])
async def test_the_shortcut_reads_the_open_keys_and_opens_no_other(cluster, place):
    store = KeyValue("kv", int, **place)
    (only,) = await cluster.start(1, store)
    version = await store.put(only.node, "open", 7)
    found = await only.node.call(store._get_many, "closed", ["closed", "open"], confirmed=True)
    assert found == [(1, Entry(7, version))]
    assert await store.get_many(only.node, ["closed", "open"]) == {"open": 7}


@pytest.mark.parametrize(
    ("values", "limits"),
    [
        ({7: b"int", UUID(int=7): b"uuid", b"\xfe": b"bytes", "text": b""}, Limits()),
        ({f"k{number}": bytes([number]) * 400_000 for number in range(4)}, Limits()),
        ({f"k{number}": bytes([number]) * 30_000 for number in range(4)}, Limits(message=65_536)),
        ({f"{number:900}": b"x" for number in range(100)}, Limits(message=65_536)),
    ],
    ids=["types of keys", "large values", "a result above the limit", "keys above the limit"],
)
async def test_all_keys_and_values_arrive(cluster, values, limits):
    store = KeyValue("kv", bytes, replicas=0)
    (only,) = await cluster.start(1, store, limits=limits)
    await store.put_many(only.node, values)
    assert [*(await store.get_many(only.node, values)).items()] == [*values.items()]


@pytest.mark.parametrize("place", [{"replicas": 1}, {"durable": True}])
async def test_a_read_delays_the_expiry_of_each_key(cluster, place):
    store = KeyValue("kv", int, forget_after=60, **place)
    (only,) = await cluster.start(1, store)
    await store.put_many(only.node, VALUES | {"unread": 0})
    for _ in range(20):
        await trio.sleep(20)
        assert await store.get_many(only.node, VALUES) == VALUES
    assert await store.get(only.node, "unread") is None


async def test_an_owner_that_is_cut_off_returns_no_value_that_another_has_replaced(cluster):
    store = KeyValue("kv", int, durable=True)
    old, *others = await cluster.start(3, store)
    own = {key: value for key, value in VALUES.items() if old.node.lookup(key, service=store).name == old.name}
    with cluster.partition(old, others):
        await trio.sleep(60)
        await store.put_many(old.node, own)
        await store.put_many(others[0].node, new := dict.fromkeys([*own][1::2], -1))  # the first key stays
        assert await store.get_many(old.node, own) == own | new


async def test_an_owner_that_was_paused_returns_no_value_that_another_has_replaced(cluster):
    store = KeyValue("kv", int, replicas=2)
    old, other, _ = await cluster.start(3, store)
    await store.put_many(old.node, VALUES)
    old.pause()
    await trio.sleep(40)
    await store.put_many(other.node, new := dict.fromkeys(VALUES, -1))
    old.resume()
    try:
        assert await store.get_many(old.node.within(30), VALUES) == new
    except CallError:
        assert await store.get_many(other.node, VALUES) == new


@pytest.mark.quick
async def test_middleware_sees_the_ordinary_commands(cluster):
    async def note(request, call_next):
        seen.append((request.message["cmd"], request.key))
        return await call_next(request)

    store, room, seen = KeyValue("kv", int, replicas=0), Presence("room", str), []
    (only,) = await cluster.start(1, store, room, middleware=[note])
    await store.put_many(only.node, VALUES)
    seen.clear()
    assert await store.get_many(only.node, VALUES) == VALUES
    assert sorted(seen) == sorted(("get", key) for key in VALUES)
    seen.clear()
    assert await room.people(only.node, "lobby") == {}
    assert [cmd for cmd, _ in seen] == ["feed"]


async def test_a_rate_counts_each_key(cluster):
    store = KeyValue("kv", int, replicas=0)
    (only,) = await cluster.start(1, store)
    await store.put_many(only.node, VALUES)
    only.node.override_limits({"rate/kv": 1})
    with pytest.raises(Overloaded):
        await store.get_many(only.node.within(2), VALUES)


async def test_a_special_case_of_get_answers_for_its_key(cluster):
    store = KeyValue("kv", int, replicas=0)

    @store.on({"cmd": "get", "key": "k9"}, idempotent=True, shared=True)
    async def get_nine(request: Request) -> Entry[int] | None:
        return Entry(-9, 1)

    (only,) = await cluster.start(1, store)
    await store.put_many(only.node, VALUES)
    assert await store.get_many(only.node, VALUES) == VALUES | {"k9": -9}


@pytest.mark.parametrize(("size", "commands"), [(10, {"swimring.roster"}), (60_000, {"swimring.roster", "feed"})])
async def test_only_a_roster_of_several_parts_needs_a_stream(cluster, size, commands):
    async def stay(name, task_status):
        async with room.join(only.node, "lobby", name, people[name]):
            task_status.started()
            await trio.sleep_forever()

    room, people = Presence("room", str), {f"guest {number}": "x" * size for number in range(6)}
    (only,) = await cluster.start(1, room)
    async with trio.open_nursery() as nursery:
        for name in people:
            await nursery.start(stay, name)
        await trio.sleep(10)
        handled(cluster, room)
        assert await room.people(only.node, "lobby") == people
        await trio.sleep(1)
        assert handled(cluster, room).keys() == commands
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("right", ["get", "entry", "get_many"])
async def test_the_rights_to_the_ordinary_commands_open_the_shortcuts(cluster, teams, caplog, right):  # noqa: F811
    store, room = KeyValue("kv", int, replicas=0), Presence("room", str)
    rules = {"kv": right, "room": "feed"}.items()
    tables = [f'[services.{name}]\nrun_by = "inventory"\nallow.orders = ["{rule}"]\n' for name, rule in rules]
    teams.write(ACCESS + "".join(tables))
    (owner,) = await cluster.start(1, store, room, tls=teams["inventory"])
    (caller,) = await cluster.start(1, tls=teams["orders"])
    (stranger,) = await cluster.start(1, tls=teams["batch"])
    await cluster.settled()
    await store.put_many(owner.node, VALUES)
    assert (await store.get_many(caller.node, VALUES), await room.people(caller.node, "lobby")) == (VALUES, {})
    assert logged(caplog) == []
    with pytest.raises(PermissionError):
        await stranger.node.call(store._get_many, "k0", [*VALUES], confirmed=True)
    with pytest.raises(PermissionError):
        await stranger.node.call(room._roster, "0", "lobby")
