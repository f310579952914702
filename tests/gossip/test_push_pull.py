"""Full-state exchanges: only the records that differ are sent."""

from __future__ import annotations

import dataclasses
import itertools
from collections import Counter
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.gossip.framing import StateAssembler
from swimring.identity import Address, NodeId
from swimring.swim import (
    BytesRefused,
    Envelope,
    Gossip,
    Member,
    Metadata,
    Profile,
    Rumour,
    State,
    Status,
    Summary,
    decode_datagram,
    encode_datagram,
    encode_frame,
    tag_key,
)
from swimring.testing import PacketKind, Verdict
from tests.support.membership.gossip_nodes import PORT, Cluster, GossipNode, Rule, open_cluster, simulated

if TYPE_CHECKING:
    from collections.abc import Sequence

pytestmark = pytest.mark.slow

LAN = Profile.lan()
RARELY = dataclasses.replace(LAN, push_pull_interval=3600)
KEY = tag_key("test")
OLD = NodeId("old", 1)


def record(name: str, status: Status = Status.ALIVE, *, host: str | None = None, weight: int = 1) -> Member:
    return Member(
        name=name,
        address=Address(host or name, PORT),
        generation=1,
        incarnation=1,
        status=status,
        metadata=Metadata(weight=weight),
    )


def heard_by(*nodes: GossipNode) -> list[int]:
    return [node.gossiper.statistics().records_heard for node in nodes]


def said_by(cluster: Cluster, *nodes: GossipNode) -> tuple[float, int]:
    """Exchanges so far, and bytes in them."""
    exchanges = sum(node.gossiper.statistics().exchanges for node in nodes) / 2
    return exchanges, sum(cluster.network.statistics(node.name).stream_bytes_sent for node in nodes)


@simulated
async def test_two_members_exchange_only_the_records_that_differ(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=RARELY)
        await trio.sleep(10)
        before = heard_by(*nodes)
        assert await nodes[0].gossiper.join([nodes[1].address]) == 1
        # the dialler sends its own record, to the node that it joins and to one more; nothing else differs
        assert sum(heard_by(*nodes)) - sum(before) == 2
        nodes[1].gossiper.learn([record("x1"), record("x2", Status.LEFT)])
        before = heard_by(*nodes)
        assert await nodes[0].gossiper.join([nodes[1].address]) == 1
        assert nodes[0].gossiper.member("x1") is not None
        assert nodes[0].gossiper.member("x2") is not None
        assert heard_by(nodes[0])[0] - before[0] <= 3


@simulated
async def test_nodes_that_join_at_one_moment_have_all_records_after_one_gossip_interval(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = [await cluster.start(f"n{number}", profile=LAN) for number in range(30)]
        async with trio.open_nursery() as nursery:
            for node in nodes[1:]:
                nursery.start_soon(node.gossiper.join, [nodes[0].address])
        await trio.sleep(1.2 * LAN.gossip_interval)
        assert {len(node.sees()) for node in nodes} == {30}


@simulated
async def test_a_new_member_repeats_its_first_exchange_although_another_one_is_in_progress() -> None:
    async with open_cluster() as cluster:
        host, other, newcomer = [await cluster.start(name, profile=RARELY) for name in ("host", "other", "newcomer")]
        await other.gossiper.join([host.address])
        await trio.sleep(5)
        await newcomer.gossiper.join([host.address])
        before = host.gossiper.statistics().exchanges
        newcomer.gossiper._push_pull.request_exchange("other")
        await trio.sleep(2)
        assert host.gossiper.statistics().exchanges == before + 1


@simulated
async def test_an_exchange_with_an_unreachable_member_delays_no_other_one() -> None:
    async with open_cluster() as cluster:
        node, silent, other = await cluster.start_all(3, profile=RARELY)
        await trio.sleep(5)
        streams = node.gossiper._push_pull
        before, dialled = other.gossiper.statistics().exchanges, cluster.network.statistics("n0").connections_dialled
        with cluster.network.inject(Rule(PacketKind.HANDSHAKE, node.name, {silent.name}, Verdict(cut=True))):
            for _ in range(3):
                streams.request_exchange(silent.name)
                await trio.sleep(1.1)
            streams.request_exchange(other.name)
            await trio.sleep(0.1)
            assert other.gossiper.statistics().exchanges == before + 1
            assert cluster.network.statistics("n0").connections_dialled == dialled + 2, "one at a time to each"


@simulated
async def test_the_additional_member_that_a_new_node_asks_is_random() -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=RARELY)
        await trio.sleep(10)
        asked: set[str] = set()
        for _ in range(8):
            before = heard_by(*nodes)
            await nodes[0].gossiper.join([nodes[1].address])
            asked |= {node.name for node, was, now in zip(nodes, before, heard_by(*nodes), strict=True) if now > was}
        assert len(asked - {"n1"}) > 2


@simulated
async def test_a_new_member_sends_the_records_of_a_large_cluster_last_and_less_often() -> None:
    async with open_cluster() as cluster:
        old = await cluster.start("old", profile=RARELY)
        shown = [record(f"x{number}", host="old") for number in range(120)]
        old.gossiper.learn(shown)
        await cluster.start("new", join=["old"], profile=RARELY)
        await trio.sleep(3)
        said = [decode_datagram(payload, key=KEY) for payload, _to in cluster.tapped]
        by_new = [[rumour.member for rumour in one.rumours] for one in said if one.source.name == "new"]
        told = [[member.name for member in members if member.status is Status.ALIVE] for members in by_new]
        often = Counter(itertools.chain.from_iterable(told))
        assert told[0][0] == "new"
        assert often["new"] > LAN.retransmit_limit(1)
        assert max(often[member.name] for member in shown) == LAN.retransmit_limit(1) < LAN.retransmit_limit(122)


@simulated
async def test_records_that_only_the_dialler_has_are_sent_on_the_same_connection() -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=RARELY)
        a.gossiper.learn([record(f"x{n}", Status.DEAD) for n in range(5)])  # unknown and dead: not gossiped
        before = cluster.network.statistics("n0").connections_dialled
        assert await a.gossiper.join([b.address]) == 1
        await trio.sleep(0.1)
        assert b.sees(Status.DEAD) == {f"x{n}" for n in range(5)}
        assert cluster.network.statistics("n0").connections_dialled - before == 1


@simulated
async def test_a_usual_exchange_costs_no_more_in_a_large_cluster_and_still_finds_what_differs() -> None:
    often = dataclasses.replace(LAN, push_pull_interval=2)
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=often)
        costs = []
        for count in (0, 300):
            # They are not gossiped and not in the checksum of an ack: only the usual exchange can find them.
            a.gossiper.learn([record(f"x{n}", Status.LEFT) for n in range(count)])
            b.gossiper.learn([record(f"y{n}", Status.DEAD) for n in range(count)])
            await trio.sleep(10)
            assert len(a.sees(Status.LEFT)) == len(b.sees(Status.LEFT)) == count
            assert len(a.sees(Status.DEAD)) == len(b.sees(Status.DEAD)) == count
            before = said_by(cluster, a, b)
            await trio.sleep(60)
            exchanges, said = (late - early for early, late in zip(before, said_by(cluster, a, b), strict=True))
            costs.append(said / exchanges)
            assert exchanges > 20
        assert costs[1] == pytest.approx(costs[0], rel=0.01)
        assert costs[0] < 250


@simulated
async def test_members_of_a_larger_cluster_exchange_states_less_often() -> None:
    """Thirty-three and more: every other interval, so that the load of all does not grow with their number."""
    async with open_cluster() as cluster:
        profile = dataclasses.replace(LAN, probe_interval=10)  # what is counted here are exchanges
        nodes = await cluster.start_all(33, profile=profile)
        await trio.sleep(2 * LAN.push_pull_interval)  # the first comes at any moment of the first interval
        before, _ = said_by(cluster, *nodes)
        await trio.sleep(8 * LAN.push_pull_interval)
        after, _ = said_by(cluster, *nodes)
        assert after - before == pytest.approx(33 * 4, rel=0.1)


@simulated
async def test_tombstones_expire_in_time_although_other_nodes_keep_joining() -> None:
    """Each of them learns the tombstones from one that has had them for a while, and shows them to the next."""
    brief = dataclasses.replace(Profile.local(), tombstone_retention=100, push_pull_interval=10)
    async with open_cluster() as cluster:
        living = await cluster.start_all(3, profile=brief)
        for number in range(3, 15):
            await trio.sleep(20)
            gone = living.pop(0)
            await gone.gossiper.leave()
            cluster.crash(gone)
            living.append(await cluster.start(f"n{number}", profile=brief, join=[living[0].name]))
        await trio.sleep(10)
        assert max(len(node.sees(Status.LEFT)) for node in living) <= 100 / 20 + 1


@simulated
async def test_states_of_many_frames_arrive_whole() -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=RARELY)
        many = [record(f"gone-{n:05}-{'x' * 100}", Status.LEFT, host="10.0.0.9") for n in range(1500)]
        a.gossiper.learn(many[:1000])
        b.gossiper.learn(many[500:])
        assert await a.gossiper.join([b.address]) == 1
        await trio.sleep(1)
        assert len(a.sees(Status.LEFT)) == len(b.sees(Status.LEFT)) == 1500


# ---------------------------------------------------------------------------------------------- nonsense


@pytest.mark.parametrize(
    "said",
    [
        [State(more=True, digest=(), manifests=())],
        [State(more=False, digest=tuple(Summary.of(record(f"x{n}")) for n in range(50)), manifests=())],
    ],
    ids=["hangs up in the middle of a digest", "hangs up instead of showing what is wanted"],
)
@simulated
async def test_a_peer_that_hangs_up_during_an_exchange_ends_only_its_connection(said: Sequence[State]) -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=RARELY)
        stream = await cluster.network.at("mallory").connect(a.address)
        for state in said:
            await stream.send_all(encode_frame(Envelope(source=OLD, incarnation=1, message=state), key=KEY))
        await stream.aclose()
        await trio.sleep(1)
        assert a.recorder.failed_duties == []
        assert a.gossiper.member("x0") is None
        assert await b.gossiper.join([a.address]) == 1


def test_a_state_with_more_names_than_a_membership_holds_is_refused() -> None:
    names = tuple(f"n{number}" for number in range(1000))
    summaries = tuple(Summary.of(record(name)) for name in names)
    rumours = [Rumour(member=record(name)) for name in names]
    for said, shown in (
        (State(more=True, digest=summaries), []),
        (State(more=True, wanted=names), []),
        (State(more=True), rumours),
    ):
        heard = StateAssembler(OLD)
        for _ in range(65):
            heard.take(said, shown)
        with pytest.raises(BytesRefused, match="65536"):
            heard.take(said, shown)


@simulated
async def test_a_member_ahead_of_its_record_is_not_asked_for_it_once_the_rumour_has_arrived(seed: int) -> None:
    async with open_cluster() as cluster:
        a, c = await cluster.start_all(2, profile=RARELY)
        await trio.sleep(10)
        known = next(member for member in a.gossiper.members if member.name == c.name)
        newer = dataclasses.replace(known, incarnation=known.incarnation + 1)
        wire = await cluster.network.at("wire").bind(Address("wire", PORT))

        async def say(*rumours: Rumour) -> None:
            told = Envelope(source=newer.id, incarnation=newer.incarnation, message=Gossip(), rumours=rumours)
            await wire.datagrams.send(encode_datagram(told, key=KEY), a.address)

        def dialled() -> int:
            return cluster.network.statistics(a.name).connections_dialled

        before = dialled()
        await say()
        await trio.sleep(0.4)
        assert dialled() == before + 1
        await say()  # its turn comes when a second has passed
        await trio.sleep(0.1)
        await say(Rumour(member=newer))
        await trio.sleep(3)
        assert dialled() == before + 1
