"""Counters, records and searches on a sharded MongoDB stay linearizable while real processes fail.

By default each shard has one member, which comes back. With `--seeds 3`, a shard has three and elects new primaries.
"""

# ruff: noqa: T201 - the progress of long runs
import itertools
import random
import re
from collections import Counter
from contextlib import suppress

import pytest
import trio
from pymongo.errors import PyMongoError

from swimring.testing import CounterModel, Outcome, open_real_cluster
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.mongo_servers import HOW_TO, ON_MONGODB, commands_of_how_to, run_mongodb, wait_for
from tests.support.databases.tallies import HANDLERS, add, app, call, read_records

pytestmark = ON_MONGODB

KEYS = [str(number) for number in range(12)]


@pytest.fixture
def servers(in_a_sweep):
    with run_mongodb() as started:
        started.start_sharded((3, 1) if in_a_sweep else (1, 1))
        yield started


class Faults:
    def __init__(self, cluster, servers, rng):
        self.cluster = cluster
        self.servers = servers
        self.rng = rng

    async def kill_a_node(self):
        node = self.rng.choice(self.cluster.nodes)
        node.crash()
        await trio.sleep(1)
        await node.restart()

    async def pause_a_node(self):
        node = self.rng.choice(self.cluster.nodes)
        node.pause()
        await trio.sleep(self.rng.uniform(2, 12) if "a1" in self.servers.ports else 2)
        node.resume()

    async def kill_a_primary(self):
        await self._lose_a_primary(self.servers.killed, seconds=0)

    async def pause_a_primary(self):
        await self._lose_a_primary(self.servers.paused, seconds=6)  # longer than a statement may take

    async def _lose_a_primary(self, fault, seconds):
        with fault(lost := await trio.to_thread.run_sync(self.servers.primary, "a")):
            await trio.sleep(seconds)
            if "a1" in self.servers.ports:
                assert await trio.to_thread.run_sync(self.servers.primary, "a") != lost
                await trio.sleep(2)

    async def restart_the_router(self):
        with self.servers.killed("router"):
            await trio.sleep(0.5)

    async def move_a_range(self):
        database = self.cluster.storage.partition("?")[0].rpartition("/")[2]
        move = {
            "moveRange": f"{database}.swimring_states",
            "min": {"_id": "4000"},
            "max": {"_id": "8000"},
            "toShard": "b",
        }
        await trio.to_thread.run_sync(wait_for, lambda: self.servers.command("router", move))

    ALL = kill_a_node, pause_a_node, kill_a_primary, pause_a_primary, restart_the_router, move_a_range


@pytest.mark.costly
@pytest.mark.release
async def test_histories_are_linearizable_under_each_fault(servers, seed):
    rng = random.Random(seed)
    answered = Counter()

    async def call_at_random(node, number):
        kind = rng.choice(["add", *HANDLERS, "search"])
        await call(node, kind, rng.choice(KEYS))
        answered[kind] += 1

    async def wait_for_searches():
        """Return when all shards answer again."""
        before = answered["search"]
        await trio.to_thread.run_sync(wait_for, lambda: answered["search"] >= before + 5)

    async with open_real_cluster(storage=servers.url(), seed=seed) as cluster:
        await cluster.start(3, app)
        began = trio.current_time()
        faults = Faults(cluster, servers, rng)
        async with cluster.load(call_at_random, rate=15, patience=30) as load:
            for fault in rng.sample(Faults.ALL, len(Faults.ALL)):
                await wait_for_searches()
                print(f"{trio.current_time() - began:.0f} s, {answered.total()} answers: {fault.__name__}", flush=True)
                await fault(faults)
            await wait_for_searches()
            await cluster.settled()
            for key in KEYS:
                await call(cluster.askers[0].node, "records", key)
    print(f"seed {seed}: {dict(answered)} of {len(load.records)} calls")
    load.check_linearizable(CounterModel)
    assert not [record.error for record in load.records if record.outcome is Outcome.UNEXPLAINED]
    assert len(answered) == 4


@pytest.fixture(params=[1, pytest.param(3, marks=pytest.mark.release)])
def one_shard(request):
    """A shard with the settings for elections that the how-to recommends."""
    settings = {name: int(value) for name, value in re.findall(r"config\.settings\.(\w+) = (\d+)", HOW_TO)}
    assert len(settings) == 2
    with run_mongodb() as started:
        started.start_sharded([request.param])
        config = started.command("a0", "replSetGetConfig")["config"]
        config |= {"version": config["version"] + 1, "settings": config["settings"] | settings}
        wait_for(lambda: started.command("a0", "replSetReconfig", config))
        yield started


@pytest.mark.release
async def test_repairs_of_torn_records_are_linearizable_through_a_fail_over(one_shard):
    rng = random.Random(0)
    keys = KEYS[:4]
    torn = 0

    async def call_at_random(node, number):
        await call(node, rng.choice(["add", "add", "records"]), rng.choice(keys))

    def tear():
        """Put the records ahead of their rows again, so that nearly every write is a repair."""
        database = one_shard.client()[cluster.storage.partition("?")[0].rpartition("/")[2]]
        sound = {"value": {"$exists": True}, "version": {"$lt": 10**6}}
        return database.swimring_states.update_many(sound, {"$inc": {"version": 10**6}}).modified_count

    async def keep_tearing():
        nonlocal torn
        while True:
            with suppress(PyMongoError):
                torn += await trio.to_thread.run_sync(tear)
            await trio.sleep(0.1)

    async def wait_for_repairs():
        enough = torn + 30
        await trio.to_thread.run_sync(wait_for, lambda: torn >= enough)

    async with open_real_cluster(storage=one_shard.url(), seed=0) as cluster:
        await cluster.start(2, app)
        faults = Faults(cluster, one_shard, rng)
        async with cluster.load(call_at_random, rate=15, patience=30) as load, trio.open_nursery() as nursery:
            nursery.start_soon(keep_tearing)
            for fault in faults.kill_a_primary, faults.pause_a_node:
                await wait_for_repairs()
                await fault()
            await wait_for_repairs()
            await cluster.settled()
            for key in keys:
                await call(cluster.askers[0].node, "records", key)
            nursery.cancel_scope.cancel()
    load.check_linearizable(CounterModel)
    assert not [record.error for record in load.records if record.outcome is Outcome.UNEXPLAINED]


@pytest.fixture
def two_shards_and_a_spare():
    with run_mongodb() as started:
        spare = started.add_set("c", "--shardsvr")
        started.start_sharded()
        started.initiate("c", spare)
        yield started


async def test_a_shard_that_is_added_under_writes_fails_no_call_and_takes_its_share(two_shards_and_a_spare):
    servers = two_shards_and_a_spare
    add_shard, *moves = commands_of_how_to()["addShard"]
    add_shard["addShard"] = f"c/127.0.0.1:{servers.ports['c0']}"
    keys = [str(number) for number in range(150)]
    counts = Counter()
    has_moved = trio.Event()

    async def add_one(key):
        counts[key] += 1
        assert await node.call(add, key) == counts[key]

    async def keep_adding(own):
        for key in itertools.cycle(own):
            await add_one(key)
            await trio.sleep(0.1)
            if has_moved.is_set():
                return

    def writes():
        return Counter({shard: servers.writes(shard) for shard in ("a0", "b0", "c0")})

    async with open_nodes(2, app, storage=servers.url()) as (node, other):
        await node.at_once(50).for_each(keys, add_one)
        async with trio.open_nursery() as nursery:
            for first in range(5):
                nursery.start_soon(keep_adding, keys[first::5])
            for command in add_shard, *moves:
                await trio.to_thread.run_sync(servers.command, "router", command)
            has_moved.set()
        before = writes()
        await node.at_once(50).for_each(keys, add_one)
        shares = writes() - before
        assert [share / shares.total() for share in shares.values()] == pytest.approx([1 / 3] * 3, abs=0.1)
        assert {key: await other.call(read_records, key) for key in keys} == counts
