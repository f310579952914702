"""Health checks on whole clusters: how many nodes withdraw a service at once, and the state of its keys."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.policies import withdrawal
from swimring.testing import current_seed, dice, one_owner_per_fence, open_sim_cluster, run_simulation, views_converge
from tests.support.state.counter_cluster import Counters, one_owner_at_a_time

if TYPE_CHECKING:
    from swimring.node import Node
    from swimring.service import NodeView, Service
    from swimring.testing import SimCluster

EVERY = 0.5


class Outages:
    """Fails the health checks of a service on the nodes in ``broken``."""

    def __init__(self, service: Service) -> None:
        self.broken: set[str] = set()

        @service.health_check(every=EVERY)
        async def dependency_answers(node: NodeView) -> None:
            await trio.sleep(0.01)
            if node.name in self.broken:
                raise ConnectionError


def withdrawn(cluster: SimCluster) -> list[str]:
    return [one.name for one in cluster.running if "counter" not in one.node._wiring.offered_services]


async def lose_the_shared_dependency(nodes: int) -> int:
    """Fail the checks of all nodes for a while; return how many nodes have withdrawn the service at once."""
    counters = Counters()
    outages = Outages(counters.service)
    most = 0

    def count_withdrawn(cluster: SimCluster) -> tuple[str, ...]:
        nonlocal most
        most = max(most, len(withdrawn(cluster)))
        return ()

    async with open_sim_cluster() as cluster:
        await cluster.start(nodes, counters.service)
        await cluster.settled()
        cluster.check(count_withdrawn)  # at every event
        with cluster.latency(0.05, 0.3):  # checks fail before the marks of others arrive
            outages.broken = {one.name for one in cluster.nodes}
            await trio.sleep(12)
    return most


@pytest.mark.costly
@pytest.mark.parametrize(("nodes", "expected"), [(1, 0), (2, 1), (3, 1), (7, 2)])
@pytest.mark.swimring_allow_gaps
def test_a_third_of_the_nodes_withdraws_when_all_lose_one_dependency(seed: int, nodes: int, expected: int) -> None:
    assert run_simulation(lose_the_shared_dependency, nodes, seed=seed) == expected


def test_without_the_wait_after_the_mark_more_withdraw(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(withdrawal, "SPREADS", 0)
    assert any(run_simulation(lose_the_shared_dependency, 3, seed=seed) > 1 for seed in range(50))


@pytest.mark.costly
def test_a_cluster_is_settled_while_a_service_is_withdrawn(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters()
        outages = Outages(counters.service)
        async with open_sim_cluster(rules=[views_converge(within=30)]) as cluster:
            await cluster.start(3, counters.service)
            for broken, nodes in (({"n1"}, 2), (set(), 3)):
                outages.broken = broken
                await cluster.nodes[0].node.wait_ring("counter", nodes=nodes)
                assert await cluster.settled() < 2
                await trio.sleep(40)

    run_simulation(scenario, seed=seed)


@pytest.mark.costly
def test_after_a_partition_surplus_nodes_offer_the_service_again(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters()
        outages = Outages(counters.service)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(4, counters.service)
            await cluster.settled()
            with cluster.partition(nodes[:2], nodes[2:]):
                await nodes[0].node.wait_ring("counter", nodes=2)
                await nodes[3].node.wait_ring("counter", nodes=2)
                outages.broken = {one.name for one in nodes}
                await trio.sleep(20)
                assert len(withdrawn(cluster)) == 2, "one on each side"
            await cluster.settled()
            await trio.sleep(20)
            assert len(withdrawn(cluster)) == 1

    run_simulation(scenario, seed=seed)


async def withdraw_under_load(*, forget: bool = False) -> list[str]:
    """Withdraw a service, remove and add it, and restart nodes, in any order; return what was lost or refused.

    With ``forget``, a planted bug, a node drops the states of a service as soon as it has withdrawn it.
    """
    counters = Counters(replicas=0)
    outages = Outages(counters.service)
    rng = dice("outages", current_seed())

    async def forget_withdrawn(node: Node) -> None:
        async with node.events() as events:
            async for _ in events:
                if forget and "counter" not in node._wiring.offered_services:
                    for copy in [*node.ownership.store]:
                        node.ownership.store.drop(copy.state_key)

    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(4, counters.service, beside=forget_withdrawn)
        await cluster.settled()
        cluster.check(one_owner_at_a_time, one_owner_per_fence())
        async with counters.load(cluster, keys=16, rate=20):
            for _ in range(3):
                outages.broken = {one.name for one in rng.sample(nodes, rng.randint(1, 4))}
                await trio.sleep(rng.uniform(7, 12))
                one, kind = rng.choice(nodes), rng.randrange(3)
                if kind == 0:
                    await one.drain()
                    await one.restart()
                elif kind == 1:
                    await one.node.remove_service(counters.service)
                    await trio.sleep(rng.uniform(0, 3))
                    await one.node.add_service(counters.service)
            outages.broken = set()
            await nodes[0].node.wait_ring("counter", nodes=4)
        await cluster.settled()
        return [*map(repr, counters.refused), *counters.bad_reads, *await counters.wrong(cluster, exact=True)]


@pytest.mark.quick
@pytest.mark.costly
def test_acknowledged_state_survives_withdrawal_removal_and_return_in_any_order(seed: int) -> None:
    assert run_simulation(withdraw_under_load, seed=seed) == []


def test_state_that_is_dropped_before_it_has_moved_is_found_to_be_lost() -> None:
    assert any(run_simulation(partial(withdraw_under_load, forget=True), seed=seed) for seed in range(50))
