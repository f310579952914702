"""The header of a message: it updates the record of its sender without a rumour."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.identity import Address, NodeId
from swimring.swim import (
    Ack,
    Envelope,
    Gossip,
    Member,
    Message,
    Metadata,
    Nack,
    Ping,
    Profile,
    Status,
    decode_datagram,
    encode_datagram,
    tag_key,
)
from tests.support.membership.gossip_nodes import PORT, open_cluster, record_of, simulated

if TYPE_CHECKING:
    from tests.support.membership.gossip_nodes import Cluster, GossipNode


RARELY = replace(Profile.lan(), push_pull_interval=3600, heal_interval=3600)
KEY = tag_key("test")


async def say(message: Message, *, of: Member, to: GossipNode, cluster: Cluster, told: bool = True) -> None:
    """A datagram of a living member with nothing about it but the header."""
    wire = await cluster.network.at("wire").bind(Address("wire", PORT))
    contents = of.summary.contents if told else None
    said = Envelope(source=of.id, incarnation=of.incarnation, message=message, contents=contents)
    await wire.datagrams.send(encode_datagram(said, key=KEY), to.address)
    await trio.sleep(0.01)
    wire.close()


def dialled(cluster: Cluster, node: GossipNode) -> int:
    return cluster.network.statistics(node.name).connections_dialled


@pytest.mark.parametrize("message", [Ping(), Ack(), Nack(), Gossip()], ids=lambda message: type(message).__name__)
@pytest.mark.parametrize("status", [Status.ALIVE, Status.SUSPECT, Status.DEAD])
@simulated
async def test_a_header_with_a_newer_incarnation_updates_the_record_of_its_sender(
    status: Status, message: Message
) -> None:
    async with open_cluster() as cluster:
        a, b, gone = await cluster.start_all(3, profile=RARELY)
        gone.scope.cancel()
        cluster.network.freeze(gone.name)
        if status is not Status.ALIVE:
            await a.wait_sees({gone.name}, status)
        as_alive = replace(record_of(a, gone.name), incarnation=9, status=Status.ALIVE)
        before = dialled(cluster, a)
        await say(message, of=as_alive, to=a, cluster=cluster)
        assert record_of(a, gone.name) == as_alive
        assert dialled(cluster, a) == before
        await trio.sleep(1)
        assert record_of(b, gone.name).incarnation == 9, "it is news, and passed on"


@simulated
async def test_a_header_with_a_newer_generation_updates_the_record_of_its_sender() -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=RARELY)
        reborn = replace(record_of(a, b.name), generation=7, incarnation=1)
        await say(Gossip(), of=reborn, to=a, cluster=cluster)
        assert record_of(a, b.name) == reborn


@pytest.mark.parametrize("told", [True, False])
@simulated
async def test_a_header_with_other_contents_makes_the_reader_fetch_the_record(told: bool) -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=RARELY)
        await trio.sleep(5)
        cluster.interfaces_down.add(b.name)  # no rumour of it arrives
        await b.gossiper.update_metadata(Metadata(services=("kv",), zone="north"))
        news, before = b.gossiper.me, record_of(a, b.name)
        await say(Gossip(), of=news, to=a, cluster=cluster, told=told)
        assert record_of(a, b.name) in (before, news)
        await trio.sleep(1)
        assert record_of(a, b.name) == news


@simulated
async def test_old_headers_and_those_of_unknown_senders_change_no_record() -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=RARELY)
        known = record_of(a, b.name)
        newer = replace(known, incarnation=5)
        await say(Gossip(), of=newer, to=a, cluster=cluster)
        await say(Gossip(), of=known, to=a, cluster=cluster)
        await say(Gossip(), of=replace(newer, name="stranger"), to=a, cluster=cluster)
        assert a.gossiper.members == (a.gossiper.me, newer)


@simulated
async def test_all_datagrams_carry_the_contents_hash_until_their_sender_leaves() -> None:
    async with open_cluster() as cluster:
        a, b, *_ = nodes = await cluster.start_all(4, profile=RARELY)
        since = len(cluster.tapped)
        with cluster.network.partition(a.name, b.name):  # so that relays are asked
            await trio.sleep(20)
        said = [decode_datagram(payload, key=KEY) for payload, _ in cluster.tapped[since:]]
        contents = {node.name: node.gossiper.me.summary.contents for node in nodes}
        assert {type(each.message).__name__ for each in said} >= {"Ping", "Ack", "PingRequest"}
        assert all(each.contents == contents[each.source.name] for each in said)
        since = len(cluster.tapped)
        await a.gossiper.leave()
        last = [decode_datagram(payload, key=KEY) for payload, _ in cluster.tapped[since:]]
        assert {each.contents for each in last if each.source == NodeId(a.name, 1)} == {None}
