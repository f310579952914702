"""Keys with state while nodes join, leave, crash, pause and are partitioned."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import OwnershipLost
from swimring.ownership.rebalancing import state_transfer
from swimring.swim import Profile
from swimring.testing import current_seed, dice, one_owner_per_fence, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.counter_cluster import Counters, grown, one_owner_at_a_time, open_at_once

if TYPE_CHECKING:
    from swimring.testing import SimCluster

pytestmark = pytest.mark.costly

# ------------------------------------------------------------------------------------------------- planned moves


@pytest.mark.parametrize("work", [0.0, 0.05])
def test_a_rolling_restart_loses_no_call_and_no_count(seed: int, work: float, in_a_sweep: bool) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=2, work=work)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(5 if in_a_sweep else 4, counters.service)
            await cluster.settled()
            cluster.check(one_owner_at_a_time, one_owner_per_fence())
            async with counters.load(cluster, keys=16, rate=20, merged=1):
                await trio.sleep(1)
                for node in nodes:
                    await node.drain()
                    await node.restart()
                    await trio.sleep(0.5)
            await cluster.settled()
            assert counters.refused == []
            assert counters.bad_reads == []
            assert counters.maybe.total() == 0, counters.failures
            assert await counters.wrong(cluster, exact=True) == []
            assert counters.acknowledged.total() > 80
            assert counters.slowest < 1

    run_simulation(scenario, seed=seed)


def test_no_key_is_open_twice_while_nodes_join_and_leave(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=0)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(2, counters.service)
            cluster.check(one_owner_at_a_time, one_owner_per_fence())
            async with counters.load(cluster, keys=60, rate=60):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(cluster.start, 2, counters.service)
                    await trio.sleep(0.5)
                await trio.sleep(dice("pause", current_seed()).uniform(0, 1))
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(nodes[0].drain)
                    nursery.start_soon(cluster.start, 1, counters.service)
                await nodes[0].restart()
                await trio.sleep(1)
            await cluster.settled()
            assert counters.refused == []
            assert counters.bad_reads == []
            assert await counters.wrong(cluster, exact=True) == [], counters.failures

    run_simulation(scenario, seed=seed)


def test_a_call_that_outlives_the_budget_may_have_been_executed(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=1, work=30.0, budget=0.5)
        async with open_sim_cluster() as cluster:
            await cluster.start(3, counters.service)
            asker, _ = await cluster.start(2, counters.service, weight=0)
            await cluster.settled()
            owner = cluster.owner_of("slow", counters.service)
            failed = []

            async def call() -> None:
                try:
                    await asker.node.call(counters.add, "slow")
                except OwnershipLost as error:
                    failed.append(error.maybe_executed)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
                await trio.sleep(1)
                began = trio.current_time()
                await owner.drain()
                assert trio.current_time() - began < 3
            assert failed == [True]

    run_simulation(scenario, seed=seed)


# ------------------------------------------------------------------------------------------------------- crashes


@pytest.mark.quick
def test_crashes_of_as_many_nodes_as_replicas_lose_no_acknowledged_count(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=2)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(5, counters.service)
            await cluster.settled()
            cluster.check(one_owner_at_a_time, one_owner_per_fence())
            rng = dice("crash", current_seed())
            async with counters.load(cluster, keys=16, rate=20, merged=1):
                await trio.sleep(1)
                for node in rng.sample(nodes, 2):
                    (node.crash if rng.random() < 0.7 else node.freeze)()
                await trio.sleep(15)
            await cluster.settled()
            assert await counters.wrong(cluster) == [], counters.failures
            assert counters.refused == []
            assert counters.bad_reads == []
            assert counters.hung == 0

    run_simulation(scenario, seed=seed)


def test_a_node_that_is_killed_and_back_at_once_restores_from_its_replicas(seed: int, in_a_sweep: bool) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=1)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(4, counters.service)
            await cluster.settled()
            cluster.check(one_owner_at_a_time, one_owner_per_fence())
            rng = dice("crash", current_seed())
            async with counters.load(cluster, keys=16, rate=20, merged=1):
                for _ in range(3 if in_a_sweep else 2):
                    await trio.sleep(2)
                    node = rng.choice(nodes)
                    node.crash()
                    await node.restart()
                    await cluster.settled()
                    await trio.sleep(5)
            await cluster.settled()
            assert await counters.wrong(cluster) == [], counters.failures
            assert counters.refused == []
            assert counters.bad_reads == []

    run_simulation(scenario, seed=seed)


# ---------------------------------------------------------------------------------------------------- partitions


@pytest.mark.quick
def test_both_sides_of_a_partition_serve_and_the_later_fence_wins(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=3)  # so that each side has a copy
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(5, counters.service)
            await cluster.settled()
            cluster.check(one_owner_per_fence())
            few, many = nodes[:2], nodes[2:]
            keys = [f"k{number}" for number in range(20)]
            for key in keys:
                await nodes[0].node.call(counters.add, key)
            with cluster.partition(few, many):
                async with counters.load(cluster, keys=10, rate=5, reads=1.0):
                    await trio.sleep(40)
                for side in (few, many):
                    for key in keys:
                        assert await side[0].node.call(counters.add, key) == 2
                for key in keys[:10]:
                    assert await few[1].node.call(counters.add, key) == 3
                fences = open_at_once(cluster)
            assert await cluster.settled() < Profile.lan().heal_interval + 10
            await trio.sleep(10)
            for key in keys:
                owners = fences["counter", key.encode()]
                last = max(owners, key=lambda owner: owner[1])[0]
                assert len(owners) == 2
                value = await nodes[3].node.call(counters.read, key)
                assert value == (3 if key in keys[:10] and last in ("n1", "n2") else 2)
            assert all(len(owners) == 1 for owners in open_at_once(cluster).values())
            assert not counters.bad_reads, "\n".join(counters.bad_reads)

    run_simulation(scenario, seed=seed)


def test_state_stored_on_one_side_of_a_partition_is_found_by_the_other_side_afterwards(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even before any transfer, and where no remembered ring leads to the copy."""
    monkeypatch.setattr(state_transfer, "HEAD_START", 300.0)

    async def scenario() -> None:
        counters = Counters(replicas=1, idle=1.0)  # so that no hint names the keys
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(10, counters.service)
            await cluster.settled()
            left, right = nodes[:5], nodes[5:]  # a smaller side would refuse the keys of the other
            keys = [f"k{number}" for number in range(30)]
            with cluster.partition(left, right):
                await trio.sleep(40)
                for key in keys:
                    assert await right[0].node.call(counters.add, key) == 1
                await trio.sleep(3)
            await cluster.settled()
            for key in keys:
                assert await left[0].node.call(counters.add, key) == 2

    run_simulation(scenario, seed=seed)


# ------------------------------------------------------------------------------------------------ standing still


def test_a_paused_owner_stores_nothing_under_its_old_fence(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=1)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(5, counters.service)
            await cluster.settled()
            cluster.check(one_owner_per_fence())
            victim = dice("victim", current_seed()).choice(nodes)
            counters.patience = 40.0
            async with counters.load(cluster, keys=16, rate=20, merged=1):
                await trio.sleep(1)
                victim.pause()
                await trio.sleep(15)
                victim.resume()
                await trio.sleep(5)
            await cluster.settled()
            assert await counters.wrong(cluster) == [], counters.failures
            assert counters.refused == []
            assert counters.bad_reads == []
            assert counters.hung == 0

    run_simulation(scenario, seed=seed)


# --------------------------------------------------------------------------------------------- one after the other


FAULTS = (
    ("drain", 0, 0), ("drain", 0, 0), ("crash", 0, 0), ("crash", 0, 10), ("freeze", 10, 20), ("slow", 3, 3),
    ("pause", 0, 2), ("pause", 3, 20), ("join", 0, 0), ("join", 0, 0),
    ("partial partition", 0, 1.5),  # too short for a member to be declared dead
)  # fmt: skip


@pytest.mark.invariant
async def test_one_fault_after_the_other_loses_no_acknowledged_count(cluster: SimCluster, seed: int) -> None:
    counters, rng = Counters(replicas=2, work=0.01), dice("faults", current_seed())
    await cluster.start(4, counters.service, profile=QUICK)
    await cluster.settled()
    cluster.check(one_owner_per_fence())
    async with counters.load(cluster, keys=8, rate=12, merged=3):
        for _ in range(2):
            await trio.sleep(rng.uniform(0, 2))
            await cluster.random_fault(kinds=FAULTS)
            await grown(cluster)  # until all copies are replaced
    await cluster.settled()
    assert await counters.wrong(cluster) == [], counters.failures
    assert counters.refused == []
    assert counters.bad_reads == []
    assert counters.hung == 0
    assert len(open_at_once(cluster)) == sum(len(owners) for owners in open_at_once(cluster).values())
