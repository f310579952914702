"""The key/value store, as its users call it: from a node, from a client, in a handler, by plain messages."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import HandlerFailed, InvalidRequest, NoSuchHandler, Request
from swimring.recipes import Conflict, Entry, KeyValue
from swimring.testing import open_sim_cluster
from tests.support.simulation.simulated_nodes import PORT, in_virtual_time, node_at, simulated

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Profile:
    """A value."""

    name: str
    money: int = 0


store = KeyValue("kv", Profile, replicas=1)
hits = KeyValue("hits", int, replicas=1)


@store.on("spend", once=True, cancellable=True)
async def spend(request: Request, amount: int) -> int:
    """Change a value by what it is: a transaction on one key."""
    entry = store.of(request)
    await entry.put(replace(entry.value, money=entry.value.money - amount))
    return entry.value.money


@simulated
async def test_a_value_has_a_version_that_rises_with_each_write(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", store, hits) as node:
        assert await store.get(node, "ada") is None
        first = await store.put(node, "ada", Profile("Ada"))
        assert await store.entry(node, "ada") == Entry(Profile("Ada"), first)
        second = await store.put(node, "ada", Profile("Ada L."), expect=first)
        assert first < second < 2**53
        with pytest.raises(Conflict, match=f"the key has version {second}") as caught:
            await store.put(node, "ada", Profile("Eve"), expect=first)
        assert caught.value.version == second
        with pytest.raises(Conflict):
            await store.delete(node, "ada", expect=first)
        assert await store.delete(node, "ada", expect=second)
        assert not await store.delete(node, "ada")
        with pytest.raises(Conflict, match="the key does not exist"):
            await store.put(node, "ada", Profile("Eve"), expect=second)
        third = await store.put(node, "ada", Profile("Ada"), expect=0)
        assert third > second  # so that no expectation from before the deletion fits


@store.on("put twice", once=True, cancellable=True)
async def put_twice(request: Request) -> int:
    entry = store.of(request)
    for name in ("first", "second"):
        await entry.put(Profile(name))
    return entry.version


@in_virtual_time
async def test_no_version_comes_back_after_a_deletion_although_clocks_differ() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        (ahead,) = await cluster.start(1, store, skew=60)
        (behind,) = await cluster.start(1, store)
        await cluster.settled()
        key = next(f"k{number}" for number in range(100) if ahead.node.owns(f"k{number}"))
        versions = [await store.put(behind.node, key, Profile("Ada")) for _ in range(5)]
        versions.append(await behind.node.call(put_twice, key))
        await store.delete(behind.node, key)
        await ahead.drain()
        versions += [await store.put(behind.node, key, Profile("Eve")) for _ in range(9)]
        assert versions == sorted(set(versions))


@simulated
async def test_numbers_can_be_added_to(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", store, hits) as node:
        assert [await hits.add(node, "/home"), await hits.add(node, "/home", 4), await hits.add(node, "/", -1)] == [
            1,
            5,
            -1,
        ]
        with pytest.raises(NoSuchHandler):
            await node.request({"ns": "kv", "cmd": "add", "key": "ada", "by": {"name": "x"}})


@simulated
async def test_many_keys_are_read_written_listed_and_deleted_together(network: SimulatedNetwork) -> None:
    values = {f"user:{number}": Profile(f"{number}") for number in range(150)}
    async with (
        node_at(network, "a", store, cluster="test") as node,
        node_at(network, "b", store, join=[f"a:{PORT}"]),
    ):
        await node.wait_ring("kv", nodes=2)
        versions = await store.put_many(node, values)
        assert list(versions) == list(values)
        assert await store.get_many(node, [*values, "nobody"]) == values
        assert {key async for key in store.keys(node, prefix="user:1")} == {key for key in values if key[5] == "1"}
        assert await store.delete_many(node, [*list(values)[:100], "nobody"]) == 100
        assert {key async for key in store.keys(node)} == {*list(values)[100:]}
        with pytest.raises(InvalidRequest):
            await store.put_many(node, {"a": Profile("a"), "b": "no profile"})  # type: ignore[dict-item]


@in_virtual_time
async def test_a_watcher_gets_the_present_value_and_then_the_newest_one_also_after_a_crash() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        await cluster.start(3, store)
        await cluster.settled()
        owner = cluster.owner_of("ada", store)
        node = next(one.node for one in cluster.nodes if one is not owner)
        async with store.watch(node, "ada") as values:
            assert await anext(values) is None
            await store.put(node, "ada", Profile("Ada"))
            assert await anext(values) == Profile("Ada")
            owner.crash()
            await store.put(node, "ada", Profile("Ada L."))
            while (value := await anext(values)) != Profile("Ada L."):
                assert value == Profile("Ada")  # never an older one
            await store.delete(node, "ada")
            assert await anext(values) is None


@simulated
async def test_handlers_of_ones_own_change_a_value_by_what_it_is(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", store) as node:
        await store.put(node, "ada", Profile("Ada", money=10))
        async with trio.open_nursery() as nursery:
            for _ in range(7):
                nursery.start_soon(node.call, spend, "ada", 1)
        assert await store.get(node, "ada") == Profile("Ada", money=3)
        with pytest.raises(LookupError, match="bob does not exist"):
            await node.call(spend, "bob", 1)


@simulated
async def test_plain_messages_reach_the_same_values(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", store) as node:
        message = {"ns": "kv", "key": "ada"}
        version = await node.request({**message, "cmd": "put", "value": {"name": "Ada"}}, once=True)
        assert await node.request({**message, "cmd": "get"}) == {
            "value": {"name": "Ada", "money": 0},
            "version": version,
        }
        with pytest.raises(HandlerFailed, match="Conflict"):
            await node.request({**message, "cmd": "put", "value": {"name": "Eve"}, "expect": 0}, once=True)


# ----------------------------------------------------------- what the suite of upring-kv asserts, with its own numbers


@simulated
async def test_k1_to_k8_one_node(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", store) as node:
        assert await store.get(node, "hello") is None
        async with store.watch(node, "hello") as one, store.watch(node, "hello") as other:
            assert [await anext(one), await anext(other)] == [None, None]
            for name in ("world", "matteo"):
                await store.put(node, "hello", Profile(name))
                assert [await anext(one), await anext(other)] == [Profile(name)] * 2
        async with store.watch(node, "hello") as late:
            assert await anext(late) == Profile("matteo")


@in_virtual_time
async def test_k9_to_k13_values_survive_nodes_that_leave_and_die_one_at_a_time() -> None:
    async with open_sim_cluster(seed=2) as cluster:
        first, second = await cluster.start(2, store)
        await cluster.settled()
        key = next(f"k{number}" for number in range(100) if second.node.owns(f"k{number}"))
        await store.put(first.node, key, Profile("world"))
        async with store.watch(first.node, key) as values:
            assert await anext(values) == Profile("world")
            await store.put(second.node, key, Profile("matteo"))
            assert await anext(values) == Profile("matteo")
            await second.drain()
            await store.put(first.node, key, Profile("luca"))
            assert await anext(values) == Profile("luca")
        (third,) = await cluster.start(1, store)
        await cluster.settled()
        await trio.sleep(5)  # the copy is complete again
        first.crash()
        assert await store.get(third.node, key) == Profile("luca")
        (fourth,) = await cluster.start(1, store)
        await cluster.settled()
        await trio.sleep(5)
        third.crash()
        assert await store.get(fourth.node, key) == Profile("luca")
        assert await store.get(fourth.node, "nobody") is None
