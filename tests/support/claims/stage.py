"""A cluster in which mistakes of claims show, at little cost.

A dozen nodes that remember two rings stand for a thousand that remember sixteen. Transfers are slow, so copies stay
astray for many seconds. The keys are put straight into the stores: a called key would move at once by ``inherit``, and
the promises of its claim would lead to its holder. Parcels and parts of a store are so small that these keys fill them,
unless a scenario adds thousands of resting keys.
"""

import itertools
from collections import Counter
from contextlib import suppress

import pytest
import trio

from swimring import CallError, Request, Service
from swimring._internal.upkeep import Upkeep
from swimring.codec import encode
from swimring.errors import NodeClosed
from swimring.ownership.activation import open_memory
from swimring.ownership.fencing import next_fence
from swimring.ownership.rebalancing import single_transfer
from swimring.placement import ring_history
from swimring.state import DEFAULT_CAPACITY, StateCopy, copy_table
from swimring.testing import dice, open_sim_cluster, run_simulation
from swimring.testing.simulated import time_skipper
from swimring.testing.world.runtime.task_gate import belonging_to
from tests.support.claims.oracle import ClaimOracle, context_of
from tests.support.state.slow_transfers import count_memory, count_parcels, shrink_parcels

KEYS = [f"k{number}" for number in range(120)]
NEW_KEYS = [f"new{number}" for number in range(60)]
TINY_MEMORY = 100_000
RESTING_COST = 500
"""More than the bytes that a resting key counts."""
FAST = 1e6
"""Bytes a second with which transfers take no time."""


async def rest(seconds):
    """Let time pass. After two seconds the clock skips the gossip, which is most of the cost of a seed."""
    await trio.sleep(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time_skipper, "QUIET_FOR", 1.0)
        patch.setattr(time_skipper.TimeSkipper, "_early_timer_of_test", lambda _: None)
        patch.setattr(time_skipper.TimeSkipper, "_hindrance", lambda *_: "")  # such as a cordon, or two groups
        await trio.sleep(seconds - 2)


class Stage:
    """The cluster of one seed, and the steps of which scenarios consist.

    Odd seeds have a replica, and every other one of these has zones. Half of the seeds have so little memory that keys
    rest.

    With ``resting`` keys, parcels have their true size.
    """

    def __init__(
        self, cluster, monkeypatch, seed, *, rings=2, replicas=None, bandwidths=None, may_lose=False, resting=0
    ):
        self.cluster = cluster
        self.seed = seed
        self.rng = dice("claims", seed)
        self.replicas = seed % 2 if replicas is None else replicas
        self.zones = ["a", "b", "b"] if seed % 4 == 3 else [""]
        self._bandwidths = bandwidths or [[150], [1000], [150, 300, FAST]][seed % 3]
        self._may_lose = may_lose
        self._monkeypatch = monkeypatch
        self._acknowledged = Counter()
        self._resting_samples = []
        self.make_room(resting=resting)
        self.remember(rings)
        count_memory(monkeypatch, further=single_transfer.VERSION_SIZE)
        if not resting:
            shrink_parcels(monkeypatch, most=2)
            monkeypatch.setattr(copy_table, "MAX_PART", 8)
        state_keys = [("app", key.encode()) for key in KEYS + NEW_KEYS]
        self.oracle = ClaimOracle(cluster, monkeypatch, state_keys, replicas=self.replicas)
        count_parcels(monkeypatch, self.oracle.counts)
        self.app = Service("app")
        counters = self.app.own_keys(int, replicas=self.replicas)

        @self.app.on("add", once=True)
        async def add(request: Request) -> None:
            counters.of(request).state += 1

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> int:
            return counters.of(request).state

        self._add = add
        self._read = read

    async def run(self, scenario):
        self.cluster.check(self.oracle.claims_miss_nothing)
        async with trio.open_nursery() as self._watchers:
            async with trio.open_nursery() as self._events:
                await scenario(self)
            await self.read_unnamed()
            self._watchers.cancel_scope.cancel()
        async with trio.open_nursery() as nursery:
            others = sorted(key for key in self._acknowledged if not key.startswith("rests"))
            for key in self.rng.sample(others, 16) + self._resting_samples:
                nursery.start_soon(self._check, self.cluster.awake[0], key)
        self.cluster.check_once([self.oracle.claims_miss_nothing])

    # ----------------------------------------------------------------------------------------------------------- nodes

    def remember(self, rings):
        self._monkeypatch.setattr(ring_history, "MAX_RINGS", rings)

    def make_room(self, *, resting):
        """Set the number of resting keys, before any node starts."""
        self.resting = resting
        self._tiny_memory = TINY_MEMORY + resting * RESTING_COST
        # A tiny memory then holds all copies, but no open key. A still smaller one would refuse the transfers.
        self._monkeypatch.setattr(open_memory, "OPEN_KEY_BYTES", self._tiny_memory)

    async def start(self, count=1, *, service=None, **given):
        nodes = []
        for _ in range(count):
            usual = {
                "gradual": False,
                "zone": self.rng.choice(self.zones),
                "hand_over_bandwidth": self.rng.choice(self._bandwidths),
                "hand_over_within": 600,
                "state_memory": self._tiny_memory if self.seed.bit_count() % 2 else DEFAULT_CAPACITY,
            }
            nodes += await self.cluster.start(1, service or self.app, **usual | given)
        return nodes

    async def begin(self, count=12, *, age=62, **given):
        """Start ``count`` nodes, store the keys, and let the cluster become ``age`` seconds old."""
        nodes = await self.start(count, **given)
        await trio.sleep(1)
        self.store(KEYS, nodes[-1])
        await rest(age)
        self.watch()
        return nodes

    async def outlast_history(self):
        """Let a minute pass, in steps between which the announcements of overdue transfers spread."""
        for seconds in (22, 22, 18):
            await rest(seconds)
        await self.read_unnamed()

    async def tell(self, one, method, *args, **fields):
        """Call a method of a node as a task of that node."""
        with belonging_to(one.name):
            await getattr(one.node, method)(*args, **fields)

    def after(self, seconds, step, *args, **fields):
        """Take a step in the background. The scenario lasts until it has ended."""

        async def take():
            await trio.sleep(seconds)
            await step(*args, **fields)

        self._events.start_soon(take)

    def within(self, seconds, step, *args, **fields):
        self.after(self.rng.uniform(0, seconds), step, *args, **fields)

    async def overflow(self, one):
        """Make more rings than a history has, by the weight of one node."""
        for weight in [*range(2, ring_history.MAX_RINGS + 3), 1]:
            await trio.sleep(0.7)
            await self.tell(one, "update", weight=weight)

    # ------------------------------------------------------------------------------------------------------------ keys

    def store(self, keys, viewer):
        """Put a copy of each key on the nodes that the ring of ``viewer`` names."""
        contexts = {one.name: context_of(one) for one in self.cluster.running}
        ring = viewer.node.ring("app")
        for key in keys:
            keepers = ring.keepers_at(ring.position(key), self.replicas + 1)
            fence = next_fence(0, keepers[0], wall_ms=context_of(viewer).wall_ms())
            self._acknowledged[key] += 1
            fields = {"sequence": 1, "replicas": self.replicas, "state": encode(self._acknowledged[key])}
            for name in keepers:
                contexts[name].store.put(StateCopy(state_key=("app", key.encode()), fence=fence, **fields))

    def store_resting(self, count, *, owner):
        """Store so many further keys that one node owns. Keys of all nodes would have to be ten times as many."""
        ring = owner.node.ring("app")
        names = (f"rests{number}" for number in itertools.count())
        keys = list(itertools.islice((key for key in names if ring.lookup(key) == owner.name), count))
        self.store(keys, owner)
        self._resting_samples += self.rng.sample(keys, 8)

    def forget_promises(self):
        """Drop the fences of copies that were given away, as a node with many keys does."""
        for one in self.cluster.running:
            context_of(one).store._promises.clear()
            for _generation in range(2):
                context_of(one).store._dropped._forget_older()

    async def _call(self, one, handler, key):
        """Return a list with the answer, or an empty one."""
        with suppress(CallError, NodeClosed), trio.move_on_after(20):
            if one in self.cluster.awake:
                with belonging_to(one.name):
                    return [await one.node.call(handler, key)]
        return []

    async def add(self, key, caller=None):
        if await self._call(caller or self.rng.choice(self.cluster.awake), self._add, key):
            self._acknowledged[key] += 1

    async def _check(self, one, key):
        least = self._acknowledged[key]
        found = await self._call(one, self._read, key)
        self.oracle.counts["read"] += len(found)
        if found and found[0] < least and not self._may_lose:
            self.oracle.violations.append(f"{key} has lost {least - found[0]} of {least} writes")

    def load(self, seconds=14):
        """Write to three keys a second. A third of them were called before, so they may rest."""
        called = []
        for count in range(3 * seconds):
            called.append(self.rng.choice(called[-4:] if count % 3 == 2 else KEYS + NEW_KEYS))
            self.after(count / 3, self.add, called[-1])

    async def request_rounds(self, nodes):
        """Let each of these nodes claim a key that does not exist."""
        async with trio.open_nursery() as nursery:
            for one in nodes:
                ring = one.node.ring("app")
                keys = (f"none{self.rng.random()}" for _ in range(1000))
                key = next((key for key in keys if ring.lookup(key) == one.name), "none")
                nursery.start_soon(self._call, one, self._read, key)

    def watch(self):
        """From now on, read the keys that the oracle finds unnamed, once a second."""

        async def look():
            while True:
                with Upkeep():
                    await trio.sleep(1)
                self._watchers.start_soon(self.read_unnamed)

        self._watchers.start_soon(look)

    async def read_unnamed(self):
        async with trio.open_nursery() as nursery:
            for one, (_, key) in self.oracle.unnamed():
                self.oracle.counts["unnamed"] += 1
                nursery.start_soon(self._check, one, key.decode())


def play(scenario, seed):
    """Run a scenario of `tests.support.claims.scenarios` under the oracle; return the oracle's counts."""

    async def main():
        async with open_sim_cluster(rules=()) as cluster:
            stage = Stage(cluster, monkeypatch, seed, **scenario.settings)
            await stage.run(scenario)
        return stage.oracle.counts

    with pytest.MonkeyPatch.context() as monkeypatch:
        return run_simulation(main, seed=seed)
