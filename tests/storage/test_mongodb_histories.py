"""Counters, records and searches on a sharded MongoDB stay linearizable while real processes fail.

By default each shard has one member, which comes back. In `nox -s mongodb`, a shard has three and elects new primaries.
"""

# ruff: noqa: T201 - the progress of long runs
import random
from collections import Counter

import pytest
import trio

from swimring.testing import CounterModel, Outcome, open_real_cluster
from tests.support.databases.mongo_servers import ON_MONGODB, run_mongodb, wait_for
from tests.support.databases.tallies import HANDLERS, app, call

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
