"""Members that reach only one other, or none for a while: they must not affect the others."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.swim import Profile, Status
from swimring.testing import PacketKind, Verdict
from tests.support.membership.gossip_nodes import Rule, open_cluster, record_of, simulated

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from swimring.testing import SimulatedNetwork
    from tests.support.membership.gossip_nodes import GossipNode

pytestmark = pytest.mark.costly
LAN = Profile.lan()


def half_isolated(network: SimulatedNetwork, way: str, one: str, rest: list[str]) -> AbstractContextManager[None]:
    match way:
        case "deaf":
            return network.one_way(rest, one)
        case "mute":
            return network.one_way(one, rest)
        case _:
            return network.partition(one, rest)


def believes_dead(node: GossipNode, name: str) -> bool:
    return record_of(node, name).status is Status.DEAD


@pytest.mark.parametrize("way", ["cut off", "deaf", "mute"])
@simulated
async def test_a_half_isolated_member_gets_no_other_declared_dead(way: str, seed: int) -> None:
    async with open_cluster() as cluster:
        half, contact, *rest = nodes = await cluster.start_all(8, profile=LAN)
        await trio.sleep(5)
        with half_isolated(cluster.network, way, half.name, [node.name for node in rest]):
            await trio.sleep(60)
            changes = [
                (name, status)
                for node in (contact, *rest)
                for _, name, status in node.recorder.changes
                if name != half.name
            ]
            refuted = sum(node.gossiper.me.incarnation - 1 for node in (contact, *rest))
            assert "dead" not in {status for _, status in changes}
            assert refuted <= 4  # it accuses a few members before it finds a relay for each
            assert [node.gossiper.statistics().health for node in (contact, *rest)] == [0] * 7
        await cluster.settle(nodes)


@simulated
async def test_members_learn_which_relay_reaches_a_half_isolated_one(
    seed: int,
) -> None:
    async with open_cluster() as cluster:
        half, contact, *rest = nodes = await cluster.start_all(8, profile=LAN)
        with half_isolated(cluster.network, "cut off", half.name, [node.name for node in rest]):
            await trio.sleep(180)
            settled = trio.current_time()
            await trio.sleep(60)
            assert [each for node in nodes for each in node.recorder.changes if each[0] > settled] == []
            cluster.lose(half)  # and yet its death is noticed as soon as any
            await cluster.wait_status([contact, *rest], [half.name], Status.DEAD)
            assert trio.current_time() - settled - 60 < 20


@simulated
async def test_lost_members_are_detected_although_a_third_has_bad_links(seed: int) -> None:
    """They would be lost if a node whose accusations are refuted stopped accusing."""
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(12, profile=LAN)
        bad, (lost, *good) = nodes[:4], nodes[4:]
        with cluster.network.loss(0.8, [node.name for node in bad]):
            await trio.sleep(30)
            cluster.lose(lost)
            since = trio.current_time()
            for node in good:
                await node.wait(functools.partial(believes_dead, node, lost.name))
            assert trio.current_time() - since < 15


@pytest.mark.parametrize("apart", [5, 14, 24, 28, 60])
@pytest.mark.parametrize(("few", "members"), [(1, 3), (1, 7), (3, 7)])
@simulated
async def test_a_member_that_returns_from_a_partition_gets_no_other_declared_dead(
    few: int, members: int, apart: float, seed: int
) -> None:
    """By then, or at that moment, it has declared all others dead, and spreads that."""
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(members, profile=LAN)
        lost, well = nodes[:few], nodes[few:]
        names = {node.name for node in well}
        await trio.sleep(5)
        with cluster.network.partition([node.name for node in lost], names):
            await trio.sleep(apart)
        await cluster.settle(nodes)
        await trio.sleep(5)
        failed = [name for node in well for _, name, status in node.recorder.changes if status == "dead"]
        assert not names.intersection(failed)


@simulated
async def test_a_member_that_all_others_refused_gets_no_other_declared_dead(seed: int) -> None:
    """No other member is left to confirm its last refusal."""
    async with open_cluster() as cluster:
        lost, *well = nodes = await cluster.start_all(3, profile=LAN)
        names = {node.name for node in well}
        await trio.sleep(5)
        with (
            cluster.network.inject(Rule(PacketKind.DATAGRAM, lost.name, names, Verdict(cut=True))),
            cluster.network.inject(Rule(PacketKind.HANDSHAKE, lost.name, names, Verdict(refused=True))),
        ):
            await lost.wait_sees(names, Status.DEAD)
            await trio.sleep(LAN.gossip_to_dead)
        await cluster.settle(nodes)
        await trio.sleep(5)
        failed = [name for node in well for _, name, status in node.recorder.changes if status == "dead"]
        assert not names.intersection(failed)
