"""News goes around the ring of names as well as to members chosen at random: by chance alone, it misses some."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from swimring.swim import Metadata, Profile, Status
from tests.support.membership.gossip_nodes import open_cluster, record_of, simulated

pytestmark = pytest.mark.slow

LAN = Profile.lan()


@pytest.mark.parametrize("pause", [10, LAN.gossip_interval], ids=["quiet", "older news is repeated"])
@simulated
async def test_a_rumour_reaches_every_member_without_a_second_round(pause: float, seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(20, profile=LAN)
        await trio.sleep(10)
        for number, node in enumerate(nodes[:4]):
            await trio.sleep(pause)
            await node.gossiper.update_metadata(Metadata(tags={"build": str(number)}))
            await trio.sleep(LAN.gossip_interval / 2)
            assert {record_of(other, node.name) for other in nodes} == {node.gossiper.me}


@simulated
async def test_after_a_quiet_time_the_first_round_includes_the_successor(seed: int) -> None:
    """Also if the last update needed one round only, after which nothing was left to send."""
    wide = replace(LAN, gossip_fanout=8)
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(20, profile=wide)
        for number in range(5):
            await trio.sleep(10)
            since = len(cluster.tapped)
            await nodes[0].gossiper.update_metadata(Metadata(tags={"build": str(number)}))
            await trio.testing.wait_all_tasks_blocked()
            assert "n1" in {to.host for _, to in cluster.tapped[since:]}


@simulated
async def test_a_broadcast_reaches_every_member_without_a_second_round(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(20, profile=LAN)
        await trio.sleep(10)
        async with trio.open_nursery() as nursery:
            heard: list[str] = []

            async def listen(name: str) -> None:
                async with node_of[name].gossiper.broadcasts() as broadcasts:
                    await anext(broadcasts)
                heard.append(name)

            node_of = {node.name: node for node in nodes}
            for name in node_of:
                nursery.start_soon(listen, name)
            await trio.testing.wait_all_tasks_blocked()
            await nodes[0].gossiper.broadcast("deploy", 1)
            await trio.sleep(LAN.gossip_interval / 2)
            assert sorted(heard) == sorted(node_of)


@simulated
async def test_a_suspicion_does_not_end_at_the_suspect(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(20, profile=LAN)
        await trio.sleep(10)
        for _ in range(3):
            lost = nodes.pop(len(nodes) // 2)
            cluster.lose(lost)
            first = await nodes[0].wait_sees([lost.name], Status.SUSPECT)
            await trio.sleep(LAN.gossip_interval / 2)
            assert {record_of(node, lost.name).status for node in nodes} == {Status.SUSPECT}, first
            await cluster.wait_status(nodes, [], Status.SUSPECT)
            await trio.sleep(5)


@simulated
async def test_under_constant_updates_hardly_any_round_begins_early(seed: int) -> None:
    def sent() -> list[int]:
        return [node.gossiper.statistics().datagrams_sent for node in nodes]

    async with open_cluster() as cluster:
        nodes = await cluster.start_all(20, profile=LAN)
        await trio.sleep(10)
        before = sent()
        for number in range(80):
            await nodes[0].gossiper.update_metadata(Metadata(tags={"build": str(number)}))
            await trio.sleep(1.25 * LAN.gossip_interval)
        rounds, probes = 100, 2 * 20
        usual = rounds * LAN.gossip_fanout + probes
        assert max(after - earlier for after, earlier in zip(sent(), before, strict=True)) < 1.15 * usual
