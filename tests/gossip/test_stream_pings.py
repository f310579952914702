"""TCP pings: which node answers them, and which answers count."""

from __future__ import annotations

import dataclasses

import pytest
import trio

from swimring.identity import Address, NodeId
from swimring.swim import (
    MAX_FRAME,
    Ack,
    Envelope,
    Gossip,
    Member,
    Message,
    Metadata,
    Ping,
    Profile,
    Status,
    decode_frame,
    encode_frame,
    tag_key,
)
from swimring.testing import PacketKind, Verdict
from tests.support.membership.gossip_nodes import PORT, Cluster, Rule, open_cluster, record_of, simulated

LAN = Profile.lan()
KEY = tag_key("test")
MUTE = NodeId("mute", 1)


@pytest.mark.parametrize(
    ("meant", "answered"),
    [(NodeId("n0", 1), True), (NodeId("n0", 0), False), (NodeId("gone", 1), False)],
    ids=["this life", "an earlier life", "another name"],
)
@simulated
async def test_a_tcp_ping_is_answered_only_by_the_generation_it_names(meant: NodeId, answered: bool) -> None:
    async with open_cluster() as cluster:
        a, _ = await cluster.start_all(2, profile=LAN)
        async with await cluster.network.at("elsewhere").connect(a.address) as stream:
            ping = Envelope(source=NodeId("mallory", 1), incarnation=1, destination=meant, message=Ping())
            await stream.send_all(encode_frame(ping, key=KEY))
            frame = await stream.receive_some(MAX_FRAME)
        assert [decode_frame(frame, key=KEY).message] == [Ack()] if answered else frame == b""


@simulated
async def test_a_tcp_ack_has_checksum_and_lag_for_members_only() -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=LAN)
        for source, ack in [(b.gossiper.me.id, Ack(checksum=a.gossiper.checksum)), (NodeId("n1", 7), Ack())]:
            async with await cluster.network.at("elsewhere").connect(a.address) as stream:
                ping = Envelope(source=source, incarnation=1, destination=a.gossiper.me.id, message=Ping())
                await stream.send_all(encode_frame(ping, key=KEY))
                assert decode_frame(await stream.receive_some(MAX_FRAME), key=KEY).message == ack


@simulated
async def test_a_member_without_datagrams_gets_updates_long_before_the_next_periodic_exchange(seed: int) -> None:
    rarely = dataclasses.replace(LAN, push_pull_interval=1e6)
    async with open_cluster() as cluster:
        deaf, *others = await cluster.start_all(4, profile=rarely)
        await trio.sleep(10)
        names = {node.name for node in others}
        with cluster.network.inject(Rule(PacketKind.DATAGRAM, deaf.name, names, Verdict(cut=True))):
            await trio.sleep(5)
            await others[0].gossiper.update_metadata(Metadata(weight=7))
            with trio.fail_after(5):
                await deaf.wait(lambda: record_of(deaf, others[0].name).metadata.weight == 7)


async def answer_streams(cluster: Cluster, answer: Envelope, task_status: trio.TaskStatus[None]) -> None:
    """Run a member that gets no datagrams and sends ``answer`` to every request over TCP."""
    binding = await cluster.network.at(MUTE.name).bind(Address(MUTE.name, PORT))
    task_status.started()
    while True:
        stream, _ = await binding.listener.accept()
        async with stream:
            await stream.receive_some(MAX_FRAME)
            await stream.send_all(encode_frame(answer, key=KEY))


@pytest.mark.parametrize(
    ("source", "message", "counts"),
    [
        (MUTE, Ack(), True),
        (NodeId(MUTE.name, 2), Ack(), False),
        (NodeId("somebody", 1), Ack(), False),
        (MUTE, Gossip(), False),
    ],
    ids=["its ack", "of another life", "of somebody else", "something else"],
)
@simulated
async def test_only_an_ack_of_the_probed_generation_keeps_a_member_alive(
    source: NodeId, message: Message, counts: bool
) -> None:
    async with open_cluster() as cluster, trio.open_nursery() as nursery:
        (a,) = await cluster.start_all(1, profile=LAN)
        answer = Envelope(source=source, incarnation=1, destination=a.gossiper.me.id, message=message)
        await nursery.start(answer_streams, cluster, answer)
        address = Address(MUTE.name, PORT)
        a.gossiper.learn([Member(name=MUTE.name, address=address, generation=1, incarnation=1, status=Status.ALIVE)])
        await trio.sleep(5)
        assert a.recorder.statuses(MUTE.name)[:2] == (["alive"] if counts else ["alive", "suspect"])
        nursery.cancel_scope.cancel()
