"""A second node under a name that is taken: it stops, and the living one goes on."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import NameConflict
from swimring.swim import Metadata, Phase, Profile, ServingState, Status
from tests.support.membership.gossip_nodes import Cluster, open_cluster, simulated

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.support.membership.gossip_nodes import GossipNode

LAN = Profile.lan()


def records_of(nodes: Sequence[GossipNode], name: str) -> set[tuple[str, int, Status]]:
    found = [member for node in nodes for member in node.gossiper.members if member.name == name]
    return {(member.address.host, member.generation, member.status) for member in found}


async def start_and_fail(cluster: Cluster, name: str, *, host: str, generation: int, join: Sequence[str]) -> str:
    """Start a node that is expected to stop because of its name, and return the error text."""
    with pytest.RaisesGroup(NameConflict, flatten_subgroups=True) as caught:
        async with trio.open_nursery() as nursery:
            other = Cluster(cluster.network, nursery)
            await other.start(name, host=host, generation=generation, join=join, profile=LAN)
            await trio.sleep(10)
            nursery.cancel_scope.cancel()
    (conflict,) = caught.value.exceptions
    while isinstance(conflict, BaseExceptionGroup):
        (conflict,) = conflict.exceptions
    return str(conflict)


@pytest.mark.parametrize("generation", [1, 3], ids=["its clock is behind", "its clock is ahead"])
@simulated
async def test_the_second_node_of_a_name_stops_and_says_where_the_living_one_is(generation: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=LAN)
        living = await cluster.start("twin", generation=2, join=["n0"], profile=LAN)
        await cluster.settle([*nodes, living])
        said = await start_and_fail(cluster, "twin", host="elsewhere", generation=generation, join=["n1", "n2"])
        assert f"taken by a living node at {living.address}" in said
        await trio.sleep(60)
        assert records_of([*nodes, living], "twin") == {("twin", 2, Status.ALIVE)}
        assert all("twin" not in node.sees(Status.SUSPECT) for node in nodes)


@simulated
async def test_a_node_that_is_alone_keeps_its_name(seed: int) -> None:
    async with open_cluster() as cluster:
        living = await cluster.start("twin", profile=LAN)
        assert str(living.address) in await start_and_fail(
            cluster, "twin", host="elsewhere", generation=2, join=["twin"]
        )
        assert living.gossiper.me.generation == 1


@pytest.mark.parametrize("host", ["me", "elsewhere"])
@simulated
async def test_a_node_that_is_restarted_after_a_crash_takes_its_name_over_at_once(host: str) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=LAN)
        first = await cluster.start("me", join=["n0"], profile=LAN)
        await cluster.settle([*nodes, first])
        cluster.crash(first)
        started = trio.current_time()
        again = await cluster.start("me", generation=2, host=host, join=["n1"], profile=LAN)
        assert trio.current_time() - started < 0.1
        await trio.sleep(2 * LAN.gossip_interval)
        assert records_of([*nodes, again], "me") == {(host, 2, Status.ALIVE)}


@simulated
async def test_the_name_of_a_lost_machine_is_free_after_a_probe_interval() -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=LAN)
        first = await cluster.start("me", join=["n0"], profile=LAN)
        await cluster.settle([*nodes, first])
        cluster.lose(first)
        started = trio.current_time()
        await cluster.start("me", generation=2, host="elsewhere", join=["n1"], profile=LAN)
        assert trio.current_time() - started == pytest.approx(LAN.probe_interval, abs=0.1)
        await trio.sleep(2 * LAN.gossip_interval)
        assert records_of(nodes, "me") == {("elsewhere", 2, Status.ALIVE)}


@simulated
async def test_a_node_waits_for_the_name_of_one_that_is_leaving() -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=LAN)
        draining = Metadata(services=("kv",)).with_serving_state(ServingState(phase=Phase.DRAINING))
        first = await cluster.start("me", join=["n0"], metadata=draining, profile=LAN)
        await cluster.settle([*nodes, first])
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_after, 30.0, cluster, first)
            again = await cluster.start("me", generation=2, host="elsewhere", join=["n1"], profile=LAN)
        assert 30 < trio.current_time() - started < 30 + LAN.leave_propagate + 2 * LAN.probe_interval
        await trio.sleep(2 * LAN.gossip_interval)
        assert records_of([*nodes, again], "me") == {("elsewhere", 2, Status.ALIVE)}


async def leave_after(seconds: float, cluster: Cluster, node: GossipNode) -> None:
    await trio.sleep(seconds)
    await node.gossiper.leave()
    cluster.crash(node)


@simulated
async def test_of_two_nodes_that_join_under_one_name_at_one_moment_one_goes_on(seed: int) -> None:
    async with open_cluster() as cluster:
        conflicts: list[BaseException] = []

        async def run(host: str, other: str, generation: int) -> None:
            try:
                async with trio.open_nursery() as nursery:
                    await Cluster(cluster.network, nursery).start(
                        "twin", host=host, generation=generation, join=[other], seeds=[other], profile=LAN
                    )
                    await trio.sleep(60)
                    nursery.cancel_scope.cancel()
            except* NameConflict as group:
                conflicts.extend(group.exceptions)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, "one", "two", 1)
            nursery.start_soon(run, "two", "one", 2)
        assert len(conflicts) == 1


@simulated
async def test_a_node_that_others_find_first_checks_its_name_too() -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=dataclasses.replace(LAN, heal_interval=3))
        living = await cluster.start("twin", join=["n0"], profile=LAN)
        await cluster.settle([*nodes, living])
        with pytest.RaisesGroup(NameConflict, flatten_subgroups=True):
            async with trio.open_nursery() as nursery:
                await Cluster(cluster.network, nursery).start("twin", host="elsewhere", generation=2, profile=LAN)
                await nodes[0].gossiper.join([dataclasses.replace(living.address, host="elsewhere")])
                await trio.sleep(10)
                nursery.cancel_scope.cancel()
        assert records_of([*nodes, living], "twin") == {("twin", 1, Status.ALIVE)}
