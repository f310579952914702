"""The shards of a storage fail separately, and keys move between them."""

from contextlib import suppress

import pytest
import trio

from swimring import CallError, StateUnavailable
from swimring.ownership.reminders.due_pages import ASK_WITHIN
from swimring.storage import Due
from swimring.testing import current_seed, dice
from tests.support.databases import simulated_shards
from tests.support.databases.simulated_shards import ShardedStorage, Shards
from tests.support.state.durable_chats import Chats
from tests.support.state.durable_counters import DurableCounters


async def start(cluster, service, nodes):
    shards = Shards("a", "b")
    cluster.database.connect = lambda host: ShardedStorage(cluster.database, host, shards)
    await cluster.start(nodes, service, gradual=False)
    await cluster.settled()
    return shards


def keys_on(shards, name):
    return [key for key in map(str, range(16)) if shards.name_of(("", key.encode())) == name]


def storage_of(node):
    return node.statistics().ownership.storage


async def stop_one_shard(cluster):
    chats = Chats(idle=2)
    shards = await start(cluster, chats.service, 2)
    rng = dice("calls", current_seed())
    failed = set()
    said = dict.fromkeys(keys_on(shards, "a") + keys_on(shards, "b"), 0)

    async def call(key, seconds):
        node = rng.choice(cluster.nodes).node.within(seconds)
        try:
            if rng.random() < 0.5:
                await node.call(chats.say, key, "hello")
                said[key] += 1
            else:
                await node.call(chats.read, key)
        except CallError, trio.TooSlowError:
            failed.add(key)

    async def search():
        with suppress(CallError), trio.move_on_after(6):
            await cluster.nodes[0].node.find(chats.keys, {"user": ""})

    async def call_for(seconds):
        for _ in range(seconds):
            nursery.start_soon(search)
            for key in rng.sample(sorted(said), 4):
                nursery.start_soon(call, key, 1 if key in keys_on(shards, "a") else 7)
                await trio.sleep(0.25)

    async with trio.open_nursery() as nursery:
        with cluster.slow_storage(0.001, 0.02):
            await call_for(4)
            with shards.stopped("b"):
                await call_for(20)
                assert any(storage_of(one.node).failure for one in cluster.nodes)
    assert {shards.name_of(("chats", key.encode())) for key in failed} == {"b"}
    await check_recovery(cluster, chats, said)


async def check_recovery(cluster, chats, said):
    await trio.sleep(8)
    assert not any(storage_of(one.node).failure for one in cluster.nodes)
    for key, acknowledged in said.items():
        count, messages = await cluster.nodes[0].node.call(chats.read, key)
        assert count == len(messages) >= acknowledged


async def move_a_busy_key(cluster):
    counters = DurableCounters()
    shards = await start(cluster, counters.service, 1)
    node = cluster.nodes[0].node
    with cluster.slow_storage(0.001, 0.2):
        await node.call(counters.add, "k")
        for number in range(20):  # a call that is cancelled leaves its save in flight
            shards.move(("counter", b"k"), "ab"[number % 2])
            with trio.move_on_after(0.01), suppress(CallError):
                await node.call(counters.add_with_checkpoint, "k")
        await trio.sleep(1)
    assert cluster.database.refused_saves == 0


async def read_while_records_are_replaced(cluster):
    chats = Chats(kind=int)
    await start(cluster, chats.service, 1)
    node = cluster.nodes[0].node
    rng = dice("patience", current_seed())

    async def replace_both(own, records):
        own.state.count += 1
        records.put(1, own.state.count)
        records.put(2, own.state.count)
        await own.checkpoint()

    async def keep_replacing():
        while True:
            await chats.run(node, "k", replace_both)
            await trio.sleep(rng.uniform(0, 0.05))

    async def save_and_answer_late(saves):
        results = await save(saves)
        await trio.sleep(0.3)
        return results

    await chats.run(node, "k", replace_both)
    storage = node._wiring.ownership._durable.backend.client.storage
    save, storage.save = storage.save, save_and_answer_late
    with cluster.slow_storage(0.001, 0.03):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_replacing)
            for _ in range(30):
                _, (first, second) = await node.call(chats.peek, "k")
                assert first.value == second.value
            nursery.cancel_scope.cancel()


@pytest.mark.invariant
async def test_no_call_fails_while_the_other_shard_is_stopped_for_20_seconds(cluster, seed):
    await stop_one_shard(cluster)


async def test_the_saves_of_a_key_that_moves_do_not_cross(cluster, seed):
    await move_a_busy_key(cluster)


async def test_a_shared_handler_sees_whole_checkpoints_without_snapshots(cluster, seed):
    await read_while_records_are_replaced(cluster)


@pytest.mark.parametrize(("wait", "readers"), [(simulated_shards.DUE_WITHIN, 1), (ASK_WITHIN + 0.5, 4)])
async def test_one_of_four_nodes_finds_the_reminders_of_the_shard_that_runs(cluster, monkeypatch, wait, readers):
    async def scan_and_note(storage, service, selection, scan=ShardedStorage.scan, **options):
        if isinstance(selection, Due):
            scanning.add(storage)
        return await scan(storage, service, selection, **options)

    scanning = set()
    counters = DurableCounters(idle=1)
    shards = await start(cluster, counters.service, 4)
    for key in keys_on(shards, "a") + keys_on(shards, "b"):
        await cluster.nodes[0].node.call(counters.remind, key, 50)
    await trio.sleep(5)
    monkeypatch.setattr(simulated_shards, "DUE_WITHIN", wait)
    monkeypatch.setattr(ShardedStorage, "scan", scan_and_note)
    with shards.stopped("b"):
        await trio.sleep(46)
    assert {run.key for run in counters.runs} == set(keys_on(shards, "a"))
    assert len(scanning) == readers
    await trio.sleep(25)
    assert len(counters.runs) == 16


async def test_a_shard_counts_as_failing_until_it_answers_itself(cluster):
    counters = DurableCounters()
    shards = await start(cluster, counters.service, 1)
    node = cluster.nodes[0].node
    client = node._wiring.ownership._durable.backend.client
    healthy, lost = keys_on(shards, "a")[0], keys_on(shards, "b")[0]
    with shards.stopped("b"):
        with pytest.raises(StateUnavailable, match="no answer from the shard b"):
            await node.within(7).call(counters.add, lost)
        await node.call(counters.add, healthy)
        await client._send_saves(client._shards["b"], [])
        assert "shard b" in storage_of(node).failure
        assert client.trouble(("counter", healthy.encode()), silent_after=1) is None
    await trio.sleep(6)
    assert storage_of(node).failure is None
