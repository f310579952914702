"""Reconnecting: of a node that restarts without seeds, and of one that has lost all other members."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from swimring.swim import Profile, Status
from tests.support.membership.gossip_nodes import Cluster, GossipNode, open_cluster, simulated

pytestmark = pytest.mark.slow

LAN = Profile.lan()
RARELY = replace(LAN, push_pull_interval=3600)


def dialled(cluster: Cluster, *nodes: GossipNode) -> int:
    return sum(cluster.network.statistics(node.name).connections_dialled for node in nodes)


@simulated
async def test_a_node_that_restarts_unnoticed_is_found_by_the_next_ping(seed: int) -> None:
    async with open_cluster() as cluster:
        killed, *others = await cluster.start_all(3, profile=RARELY)
        await trio.sleep(10)
        cluster.crash(killed)
        again = await cluster.start(killed.name, generation=2, profile=RARELY)
        await cluster.settle([again, *others])
        assert [node.recorder.statuses(killed.name) for node in others] == [["alive"]] * len(others)


@pytest.mark.parametrize("gone_for", [0.5, 5])
@simulated
async def test_a_node_that_restarts_without_seeds_is_found_in_about_the_time_it_was_gone(
    gone_for: float, seed: int
) -> None:
    async with open_cluster() as cluster:
        killed, *others = await cluster.start_all(10, profile=LAN)
        await trio.sleep(10)
        cluster.crash(killed)
        others[0].gossiper.suspect_connection(killed.name)
        await trio.sleep(gone_for)
        restarted = trio.current_time()
        again = await cluster.start(killed.name, generation=2, profile=LAN)
        await cluster.settle([again, *others])
        assert trio.current_time() - restarted < gone_for + 3


@simulated
async def test_one_member_retries_a_dead_one_on_behalf_of_all(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(12, profile=RARELY)
        await trio.sleep(10)
        lost = nodes.pop(seed % len(nodes))
        cluster.lose(lost)
        await cluster.wait_status(nodes, [lost.name], Status.DEAD)
        before = {node.name: dialled(cluster, node) for node in nodes}
        await trio.sleep(2 * LAN.heal_interval)
        dials = {node.name: dialled(cluster, node) - before[node.name] for node in nodes}
        follower = min((name for name in dials if name > lost.name), default=min(dials))
        assert dials[follower] == max(dials.values()) >= 2, "the others try it by chance, once an interval together"


@simulated
async def test_a_node_that_becomes_alone_retries_the_dead_at_once(seed: int) -> None:
    async with open_cluster() as cluster:
        alone, dead, leaver = await cluster.start_all(3, profile=RARELY)
        cluster.crash(dead)
        await trio.sleep(100)
        before = dialled(cluster, alone)
        await leaver.gossiper.leave()  # takes a second
        assert dialled(cluster, alone) - before >= 3
