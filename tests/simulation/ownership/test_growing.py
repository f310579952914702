"""No acknowledged count is lost when many nodes join at once."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.ownership.rebalancing import state_transfer
from swimring.placement import ring_history
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.state.counter_cluster import Counters, grown
from tests.support.suite.tiers import all_but_first

if TYPE_CHECKING:
    from swimring.testing import SimCluster

pytestmark = pytest.mark.costly

KEYS = [f"k{number}" for number in range(60)]


async def begin(cluster: SimCluster, counters: Counters) -> None:
    """Start three nodes, and count each key once."""
    await cluster.start(3, counters.service, gradual=False)
    await cluster.settled()
    for key in KEYS:
        await counters.add_one(cluster, key)
    await trio.sleep(3)


@pytest.mark.parametrize("replicas", all_but_first(pytest.mark.release, [0, 1]))
def test_five_nodes_that_join_three_at_once_over_a_bad_network_lose_no_count(
    seed: int, replicas: int, in_a_sweep: bool
) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=replicas, idle=1.0)
        counters.patience = 10.0
        rng = dice("slow", current_seed())
        async with open_sim_cluster() as cluster:
            await begin(cluster, counters)
            with cluster.loss(0.2), contextlib.ExitStack() as slow:
                async with counters.load(cluster, keys=60, rate=20 if in_a_sweep else 10):
                    async with trio.open_nursery() as nursery:
                        for _ in range(5):
                            nursery.start_soon(partial(cluster.start, 1, counters.service, gradual=False))
                        await trio.sleep(0.01)
                        for one in cluster.nodes:
                            if rng.random() < 0.6:
                                slow.enter_context(one.slow(rng.uniform(0.02, 0.5)))
                    await trio.sleep(8)
            await grown(cluster)
            assert await counters.wrong(cluster) == [], counters.failures

    run_simulation(scenario, seed=seed)


def test_rings_that_change_faster_than_copies_move_lose_no_count(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """More changes than a node remembers, before any transfer: no ring leads to the copies."""
    monkeypatch.setattr(state_transfer, "HEAD_START", 300.0)
    monkeypatch.setattr(ring_history, "MAX_RINGS", 4)

    async def scenario() -> None:
        counters = Counters(replicas=1, idle=1.0)
        async with open_sim_cluster() as cluster:
            await begin(cluster, counters)
            await cluster.start(9, counters.service, gradual=False)
            away: set[str] = set()
            for step in range(1, 8):  # the cordoned nodes follow a Gray code, so no ring repeats
                one = cluster.nodes[3 + (step & -step).bit_length()].node
                away ^= {one.me.name}
                await (one.cordon() if one.me.name in away else one.uncordon())
                await trio.sleep(0.3)
            assert not sum(one.node.ownership_statistics().copies_sent for one in cluster.nodes)
            async with trio.open_nursery() as calls:
                for key in KEYS:
                    calls.start_soon(counters.add_one, cluster, key)
            assert await counters.wrong(cluster, exact=True) == [], counters.failures

    run_simulation(scenario, seed=seed)
