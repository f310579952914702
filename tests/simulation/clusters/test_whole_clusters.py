"""What only shows between whole nodes: rings that disagree, clusters on shared addresses, how soon a death is known."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.instrument import Instrument
from swimring.node import Node, open_node
from swimring.swim import Profile, Status
from swimring.swim.suspicion import shortest_suspicion
from swimring.testing import SimCluster, SimNode, run_simulation
from tests.support.calls.call_load import Ledger, under_load
from tests.support.simulation.quiescence import check_nothing_left, connections
from tests.support.simulation.settled_cluster import settled_cluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.identity import Key
    from swimring.service import Service

pytestmark = pytest.mark.costly
LAN = Profile.lan()


class Retries(Instrument):
    """The reasons of the retries of one node."""

    def __init__(self) -> None:
        self.reasons: list[str] = []

    def call_retried(self, ns: str, cmd: str, key: Key | None, reason: str) -> None:
        self.reasons.append(reason)


# ------------------------------------------------------------------------------------------------ rings that disagree


def test_a_caller_whose_ring_is_old_follows_the_answer_of_the_old_owner(seed: int) -> None:
    """New members are hidden from the caller's gossip: what it learns, it learns from `Moved` answers."""

    async def scenario() -> None:
        ledger, retries = Ledger(), Retries()
        async with settled_cluster(3, ledger.service) as (cluster, old):
            async with open_other(cluster, "caller", "simulated", ledger.service, retries, weight=0) as caller:
                await wait_members(caller, 4)
                new = await start_hidden_from(cluster, "caller", ledger.service)
                assert caller.ring("ledger").nodes.keys() == {node.name for node in old}
                moved = [key for key in (f"k{n}" for n in range(60)) if new.node.owns(key)]
                began = trio.current_time()
                assert await caller.call(ledger.write, moved[0], "c", 0.0) == new.name
                assert retries.reasons == ["Moved"]
                assert trio.current_time() - began < 0.05
                for number, key in enumerate(moved[1:]):
                    assert await caller.call(ledger.write, key, f"c{number}", 0.0) == new.name
                assert retries.reasons == ["Moved"]
                assert not ledger.strays
            await check_nothing_left(cluster, "ledger")

    run_simulation(scenario, seed=seed)


async def start_hidden_from(cluster: SimCluster, host: str, service: Service) -> SimNode:
    """Start a node that all but ``host`` hear of."""
    with cluster.network.isolate(host):
        (new,) = await cluster.start(1, service)
        await cluster.settled()
    return new


# ---------------------------------------------------------------------------------------------- clusters side by side


def test_two_clusters_on_the_same_addresses_never_mix(seed: int) -> None:
    """Machines of one cluster come back, under their old names, ports and addresses, as members of another."""

    async def scenario() -> None:
        ledger, others = Ledger(), Ledger()
        async with settled_cluster(5, ledger.service, name="first") as (cluster, nodes):
            async with under_load(cluster, ledger, askers=nodes[:3], callers=4) as load:
                await trio.sleep(1)
                nodes[3].crash()
                nodes[4].crash()
                await trio.sleep(seed % 3)
                async with (
                    open_other(cluster, "n4", "second", others.service) as four,
                    open_other(cluster, "n5", "second", others.service) as five,
                ):
                    await wait_members(four, 2)
                    await wait_members(five, 2)
                    for number in range(40):
                        owner = await four.call(others.write, f"key {number}", f"other {number}", 0.0)
                        assert owner in {"n4", "n5"}
                    await trio.sleep(40)  # long enough for healers to try every address
                    await cluster.settled()
                    assert alive(four) == alive(five) == {"n4", "n5"}
                    for node in nodes[:3]:
                        assert alive(node.node) == {"n1", "n2", "n3"}
                        assert {connection.peer_name for connection in connections(node)} <= {"n1", "n2", "n3"}
            load.check()
            assert set(others.runs) == {f"other {number}" for number in range(40)}
            await check_nothing_left(cluster, "ledger")

    run_simulation(scenario, seed=seed)


@asynccontextmanager
async def open_other(
    cluster: SimCluster, host: str, name: str, service: Service, *instruments: Instrument, weight: int = 1
) -> AsyncIterator[Node]:
    """A node of cluster ``name`` on a machine of the simulated network; it tries to join all of ``cluster``."""
    async with open_node(
        service,
        cluster=name,
        name=host,
        listen="0.0.0.0:7979",
        advertise=f"{host}:7979",
        join=[f"{node.name}:7979" for node in cluster.nodes],
        profile="lan",
        weight=weight,
        insecure=True,
        instruments=instruments,
        network=cluster.network.at(host),
        host=cluster.network.host(host),
    ) as node:
        yield node


async def wait_members(node: Node, count: int) -> None:
    async with node.events() as events:
        while len(alive(node)) != count:
            await anext(events)


def alive(node: Node) -> set[str]:
    return {member.name for member in node.members if member.status is Status.ALIVE}


# ------------------------------------------------------------------------------------------------- how soon it is known


def test_a_crash_is_known_everywhere_in_well_under_a_second_if_a_member_was_connected(seed: int) -> None:
    async def scenario() -> None:
        ledger = Ledger()
        async with settled_cluster(6, ledger.service) as (_, nodes):
            victim = nodes[seed % 6]
            others = [node for node in nodes if node is not victim]
            await others[0].node.peer(victim.name).request({"ns": "swimring", "cmd": "info"})
            await trio.sleep(seed % 7 * 0.13)
            victim.crash()
            took = await until_dead(others, victim)
            assert took < 0.7  # known to one after some round trips, told to all by rounds of gossip 0.2 s apart

    run_simulation(scenario, seed=seed)


def test_a_lost_machine_is_known_everywhere_within_the_time_of_its_profile(seed: int) -> None:
    async def scenario() -> None:
        ledger = Ledger()
        async with settled_cluster(6, ledger.service) as (_, nodes):
            victim = nodes[seed % 6]
            victim.freeze()
            took = await until_dead([node for node in nodes if node is not victim], victim)
            shortest = shortest_suspicion(LAN, 6)
            # A member probes it within two rounds at worst, which ends a round later; confirmations cut the suspicion.
            assert shortest < took < 3 * LAN.probe_interval + shortest * LAN.suspicion_beta

    run_simulation(scenario, seed=seed)


async def until_dead(observers: list[SimNode], victim: SimNode) -> float:
    """Wait until all ``observers`` know that ``victim`` is dead and have it in no ring; how long that took."""
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for observer in observers:
            nursery.start_soon(lose_from_ring, observer.node, victim.name)
    assert {observer.node._gossiper.member(victim.name).status for observer in observers} == {Status.DEAD}  # type: ignore[union-attr] # a member that was there is remembered
    return trio.current_time() - began


async def lose_from_ring(node: Node, name: str) -> None:
    while name in node._rebalancer.snapshot.members:
        await node._rebalancer.wait_changed(node._rebalancer.sequence)
