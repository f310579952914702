"""A cluster, a program and two operations, drawn from a seed and played under writes and deletions.

A small ``hand_over_bandwidth`` or ``state_memory`` stands for many keys.
"""

import math
import random
from dataclasses import dataclass
from functools import partial

import trio

from swimring.client import connect
from swimring.ownership.expiry import tombstone_collector
from swimring.testing import Latency, open_sim_cluster, run_simulation
from tests.support.claims.stage import rest
from tests.support.deploys.ledger import ChangedPage, Ledger, Page, Pages, Recipes, RestingPages
from tests.support.deploys.operations import OPERATIONS, Operator
from tests.support.simulation.quick_profile import QUICK

KEYS = [f"page {number}" for number in range(60)]
BUSY = KEYS[:16]
"""A call fetches its key from the last owner, which would hide a loss. So most keys get none during the deploy."""
FOLLOWED = KEYS[1]
ERASED = KEYS[::10]
REMINDED = KEYS[-6:]
PADDING = 20_000
ROUNDS = 6
"""Rounds of the collector after which no tombstone may be left. A slow transfer takes up the first ones."""
SQUEEZE = 1.15
"""One copy of all states always fits into so many times the ``state_memory`` of the serving nodes. With so few keys,
the fullest owner has up to a third more than that."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    nodes: int
    replicas: int
    fullness: float
    drain_seconds: float
    round_trip: float
    restart_hold: int
    idle: int
    durable: str
    """Which versions of the service have durable keys: none, both, or the new one."""
    extras: tuple[str, ...]
    operations: tuple[str, ...]
    resting: int = 0
    """Further small keys, which move in parcels. With them there is one more node, and the deploy begins with the
    drain of a node whose keys fill a parcel: the drawn operations may move nothing."""


def draw(seed):
    rng = random.Random(seed)
    return Plan(
        nodes=rng.randint(2, 5),
        replicas=rng.choice([0, 0, 1, 2]),
        fullness=rng.choice([0.05, 0.5, 0.75]),
        drain_seconds=rng.choice([0.01, 3, 10, 60]),
        round_trip=rng.choice([0.001, 0.01, 0.1]),
        restart_hold=rng.choice([0, 0, 0, 20]),
        idle=rng.choice([5, 300]),
        durable=rng.choices(["none", "both", "new"], [6, 1, 1])[0],
        extras=tuple(name for name in ("reminders", "follower", "recipes", "changed class") if rng.random() < 0.35),
        operations=tuple(rng.choices(OPERATIONS, k=2)),
    )


def play(plan, seed):
    """Return a sentence for each promise that was broken."""
    return run_simulation(_Deploy(plan, seed).run, seed=seed)


class _Deploy:
    def __init__(self, plan, seed):
        self._plan = plan
        self._seed = seed
        self._rng = random.Random(f"calls {seed}")
        self._rung = {key: trio.Event() for key in REMINDED if "reminders" in plan.extras}
        version = partial(Pages, padding=PADDING, on_reminder=self._ring, replicas=plan.replicas, idle=plan.idle)
        new_class = ChangedPage if "changed class" in plan.extras else Page
        self._old = version(Page, durable=plan.durable == "both")
        self._new = version(new_class, durable=plan.durable != "none")
        self._recipes = Recipes(replicas=plan.replicas) if "recipes" in plan.extras else None
        self._ledger = Ledger(self._old)
        self._resting = RestingPages(plan.resting, replicas=plan.replicas) if plan.resting else None
        self._first_to_leave = None
        self._is_over = False

    def _ring(self, key):
        self._rung[key].set()

    async def run(self):
        latency = Latency(low=self._plan.round_trip / 2, high=self._plan.round_trip / 1.8)
        others = [] if self._recipes is None else self._recipes.services
        if self._resting is not None:
            others = [*others, self._resting.service]
        async with open_sim_cluster(rules=(), latency=latency) as cluster:
            operator = self._make_operator(cluster)
            operator.services = [self._old, *others]
            await operator.start(self._plan.nodes + (self._resting is not None))
            first_nodes = list(operator.serving)
            await cluster.settled()
            await self._fill(operator.serving[0].node)
            if self._resting is not None:
                self._first_to_leave = await self._resting.fill([one.node for one in operator.serving])
            async with trio.open_nursery() as followers:
                if "follower" in self._plan.extras:
                    followers.start_soon(self._follow)
                await trio.sleep(self._rng.choice([1, 1, 8, 35]))
                operator.services = [self._new, *others]
                await self._operate(operator)
                faults = await self._audit(operator, cluster)
                followers.cancel_scope.cancel()
            if self._plan.durable == "new":  # tombstones have to stay while a member has the keys in memory
                await operator.replace(first_nodes)
            await self._erase_revived(cluster)
            if left := await self._count_lasting_tombstones(cluster):
                faults.add(f"{left} tombstones are never forgotten")
        return sorted(faults)

    def _make_operator(self, cluster):
        plan = self._plan
        one_copy = len(KEYS) * (PADDING + 500) + plan.resting * RestingPages.COST
        on_each_node = one_copy * min(plan.replicas + 1, plan.nodes) / plan.nodes
        memory = int(on_each_node / plan.fullness)
        neighbours = RestingPages.NEIGHBOURS * RestingPages.COST if plan.resting else 0  # one node gets them all
        return Operator(
            cluster,
            random.Random(f"operator {self._seed}"),
            fewest=math.ceil(one_copy / (SQUEEZE * memory)),
            state_memory=memory + neighbours,
            hand_over_bandwidth=int(on_each_node / plan.drain_seconds),
            restart_hold=plan.restart_hold,
            profile=QUICK,
        )

    async def _fill(self, node):
        if self._recipes is not None:
            await self._recipes.fill(node)
        await self._ledger.append(node, FOLLOWED)
        for key in self._rung:
            await node.call(self._old.plan, key, self._rng.uniform(5, 60))
        await node.at_once(64).for_each(KEYS, partial(self._ledger.append, node))
        await node.at_once(64).for_each(ERASED, partial(self._ledger.erase, node))
        assert self._ledger.count_acknowledged() > len(KEYS) / 2

    async def _follow(self):
        async with connect("n1:7979") as client:
            await self._ledger.follow(client, FOLLOWED)

    async def _operate(self, operator):
        async with trio.open_nursery() as callers:
            callers.start_soon(self._keep_writing, operator, self._ledger, BUSY[::2])
            callers.start_soon(self._keep_writing, operator, self._ledger, BUSY[1::2])
            if self._resting is not None:
                callers.start_soon(self._keep_writing, operator, self._resting.ledger, self._resting.busy)
                await operator.remove(self._first_to_leave)
            for name in self._plan.operations:
                await getattr(operator, name)()
                await trio.sleep(self._rng.choice([0, 1, 10]))
            self._is_over = True

    async def _keep_writing(self, operator, ledger, keys):
        while not self._is_over:
            node = self._rng.choice(operator.serving).node
            key = self._rng.choice(keys)
            if key != FOLLOWED and self._rng.random() < 0.15:
                await ledger.erase(node, key)
            else:
                await ledger.append(node, key)
            await trio.sleep(self._rng.uniform(0, 3))

    async def _audit(self, operator, cluster):
        # A reminder waits for its copy, which may be on its way for as long as a drain lasts. A read would fetch it.
        with trio.move_on_after(300):
            for rung in self._rung.values():
                await rung.wait()
        faults = {f"the reminder of {key} has not run" for key, rung in self._rung.items() if not rung.is_set()}
        node = operator.serving[0].node
        await node.at_once(64).for_each(KEYS, partial(self._ledger.audit, node))
        if self._recipes is not None:
            faults |= await self._recipes.audit(node)
        if self._resting is not None:
            faults |= await self._resting.audit([one.node for one in cluster.running])
        if operator.unsaved:
            faults.add(f"nodes have reported {operator.unsaved} lost states")
        return faults | self._ledger.faults

    async def _erase_revived(self, cluster):
        """Delete the keys again whose new state a full replica has refused. It rightly keeps the version before."""
        stores = [one.node.ownership.store for one in cluster.running]
        for key in BUSY:
            copies = {store: copy for store in stores if (copy := store.get(("pages", key.encode())))}
            refused = [copy.version for store, copy in copies.items() if copy.is_deleted and store.is_scarce]
            living = [copy.version for copy in copies.values() if not copy.is_deleted]
            if refused and living and max(refused) < max(living):
                await self._ledger.erase(cluster.running[0].node, key)

    async def _count_lasting_tombstones(self, cluster):
        """Return how many are left when the audited keys have closed, and the collector has had its rounds."""
        await rest(self._plan.idle)
        for _ in range(ROUNDS):
            await trio.sleep(tombstone_collector.INTERVAL)
            left = sum(one.node.ownership_statistics().deleted for one in cluster.running)
            if not left:
                break
        return left
