"""A watcher of a prefix ends with the values that the store has, whatever happens to the nodes."""

from __future__ import annotations

import pytest
import trio

from swimring import ConfigError, LocalProtocolError
from swimring.recipes import KeyValue
from swimring.recipes.key_value import prefix_watch
from swimring.testing import current_seed, dice

store = KeyValue("settings", int, replicas=1)


async def test_a_watcher_gets_all_values_and_then_each_change(cluster):
    a, b = (one.node for one in await cluster.start(2, store))
    await cluster.settled()
    await store.put_many(a, {"app/a": 1, "app/b": 2, "other": 3})
    with trio.fail_after(1):
        async with store.watch_prefix(b, "app/") as changes, store.watch_prefix(b, "none/") as nothing:
            assert (await anext(changes), await anext(nothing)) == ({"app/a": 1, "app/b": 2}, {})
            await store.put(a, "apple", 4)
            await store.add(a, "app/c", 5)
            assert await anext(changes) == {"app/a": 1, "app/b": 2, "app/c": 5}
            await store.delete(a, "app/a")
            assert await anext(changes) == {"app/b": 2, "app/c": 5}
            await store.put(a, "app/a", 0)
            assert await anext(changes) == {"app/a": 0, "app/b": 2, "app/c": 5}
    with pytest.raises(LocalProtocolError, match="has ended with its block"):
        await anext(changes)
    await cluster.nothing_left()


@pytest.mark.parametrize("before", [9, 0])
async def test_too_many_keys_are_refused(cluster, monkeypatch, before):
    monkeypatch.setattr(prefix_watch, "MAX_KEYS", 3)
    node = (await cluster.start(1, store))[0].node
    await store.put_many(node, dict.fromkeys(range(before), 1))
    with trio.fail_after(5), pytest.raises(ValueError, match="more than 3 keys begin with ''"):
        async with store.watch_prefix(node, "") as changes:
            async for values in changes:
                await store.put(node, len(values), 1)


async def test_numbers_are_keys_and_one_text_is_not_many_keys(cluster):
    node = (await cluster.start(1, store))[0].node
    await store.put_many(node, {1: 10, "2": 20})
    with pytest.raises(ConfigError, match="a list of keys"):
        await store.delete_many(node, "12")
    assert await store.get_many(node, ["1", 2, 3]) == {"1": 10, 2: 20}


@pytest.mark.costly
async def test_a_watcher_follows_writes_through_crashes_and_drains(cluster, seed):
    rng, seen, written = dice("writes", current_seed()), [], {}
    owners = await cluster.start(3, store)
    node = (await cluster.start(1))[0].node
    await cluster.settled()

    async def watch():
        async with store.watch_prefix(node, "app/") as changes:
            async for values in changes:
                seen.append(values)

    async def write(times):
        for _ in range(times):
            await trio.sleep(rng.uniform(0, 0.1))
            key = f"app/{rng.randrange(12)}"
            if rng.random() < 0.4:
                await store.delete(node, key)
                written.pop(key, None)
            else:
                written[key] = await store.add(node, key)

    async with trio.open_nursery() as watching:
        watching.start_soon(watch)
        for owner in owners:
            async with trio.open_nursery() as writing:
                writing.start_soon(write, 30)
                await trio.sleep(rng.uniform(0, 1))
                await cluster.random_fault(kinds=[("crash", 0, 0), ("drain", 0, 0)], among=[owner])
            await cluster.settled()
            await trio.sleep(5)
            assert seen[-1] == written
        watching.cancel_scope.cancel()


async def test_a_key_whose_value_was_none_returns_with_its_next_value(cluster):
    limits = KeyValue("limits", int | None, replicas=1)
    node = (await cluster.start(1, limits))[0].node
    await limits.put(node, "app/a", None)
    with trio.fail_after(1):
        async with limits.watch_prefix(node, "app/") as changes:
            assert await anext(changes) == {}
            for value, expected in [(1, {"app/a": 1}), (None, {}), (2, {"app/a": 2})]:
                await limits.put(node, "app/a", value)
                assert await anext(changes) == expected


async def test_a_key_that_is_created_as_bytes_joins_as_text(cluster):
    node = (await cluster.start(1, store))[0].node
    with trio.fail_after(1):
        async with store.watch_prefix(node, "app/") as changes:
            assert await anext(changes) == {}
            await store.put(node, b"app/\xff", 1)
            await store.put(node, b"app/a", 2)
            assert await anext(changes) == {"app/a": 2}


async def test_a_watcher_that_edits_and_stores_its_value_does_not_wake_itself(cluster):
    jobs = KeyValue("jobs", dict[str, int], replicas=1)
    node = (await cluster.start(1, jobs))[0].node
    await jobs.put(node, "a", {"checks": 0})
    async with jobs.watch_prefix(node, "") as changes:
        job = (await anext(changes))["a"]
        job["checks"] += 1
        await jobs.put(node, "a", job)
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await anext(changes)
