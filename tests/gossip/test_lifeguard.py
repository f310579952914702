"""Lifeguard in whole probe rounds: nacks protect the health score, and a node in bad health probes less often."""

from __future__ import annotations

import functools
import itertools
from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.identity import Address, NodeId
from swimring.swim import (
    Envelope,
    Gossip,
    MemberFailed,
    Metadata,
    Nack,
    PingRequest,
    Profile,
    Rumour,
    Status,
    decode_datagram,
    encode_datagram,
    shortest_suspicion,
    tag_key,
)
from swimring.testing import Latency, PacketKind, Verdict
from tests.support.membership.gossip_nodes import PORT, Rule, open_cluster, record_of, simulated

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.support.membership.gossip_nodes import Cluster, GossipNode

pytestmark = pytest.mark.slow

LAN = Profile.lan()
KEY = tag_key("test")


@pytest.mark.parametrize("profile", [Profile.local(), LAN, Profile.wan()], ids=lambda profile: str(profile.name))
@simulated
async def test_a_real_death_does_not_affect_the_health_score_of_others(profile: Profile, seed: int) -> None:
    """The nacks of memberlist's relays come when its prober has stopped counting: every survivor thinks itself ill."""
    async with open_cluster() as cluster:
        *alive, victim = await cluster.start_all(6, profile=profile)
        await trio.sleep(3 * profile.probe_interval)
        scores: list[int] = []

        async def note_health(node: GossipNode) -> None:
            async with node.gossiper.events() as events:
                async for event in events:  # in the moment of the verdict: the next member answers, and heals it
                    scores.append(node.gossiper.statistics().health)
                    if isinstance(event, MemberFailed):
                        return

        async with trio.open_nursery() as nursery:
            for node in alive:
                nursery.start_soon(note_health, node)
            await trio.sleep(0.01)
            cluster.lose(victim)
        assert sum(node.gossiper.statistics().probes_failed for node in alive) > 0
        assert set(scores) == {0}


@simulated
async def test_every_ping_to_a_suspect_carries_the_suspicion() -> None:
    patient = replace(LAN, suspicion_alpha=100)
    async with open_cluster() as cluster:
        *nodes, suspect = await cluster.start_all(4, profile=patient)
        cluster.lose(suspect)
        await cluster.wait_status(nodes, [suspect.name], Status.SUSPECT)
        await trio.sleep(10)
        assert [node.gossiper.statistics().rumours for node in nodes] == [0, 0, 0]
        since = len(cluster.tapped)
        await trio.sleep(10)
        said = [decode_datagram(payload, key=KEY) for payload, to in cluster.tapped[since:] if to == suspect.address]
        assert {envelope.source.name for envelope in said} == {node.name for node in nodes}
        assert [[rumour.member.name for rumour in envelope.rumours] for envelope in said] == [[suspect.name]] * len(
            said
        )


@pytest.mark.parametrize(("name_length", "most"), [(94, 1232), (128, 1300)])
@simulated
async def test_the_largest_record_of_a_suspect_fits_the_smallest_datagram_to_it(name_length, most) -> None:
    smallest, largest = replace(LAN, datagram_budget=1232), Metadata(tags={"a": "x" * 501})
    async with open_cluster() as cluster:
        one, other = [
            await cluster.start(
                name * name_length, host=name * 255, generation=2**62 - 1, profile=smallest, metadata=largest
            )
            for name in "ab"
        ]
        await one.gossiper.join([other.address])
        await trio.sleep(5)
        with cluster.network.partition([one.address.host], [other.address.host]):
            await one.wait_sees([other.name], Status.SUSPECT)
            since = len(cluster.tapped)
            await one.wait_sees([other.name], Status.DEAD)
            said = [decode_datagram(payload, key=KEY) for payload, to in cluster.tapped[since:] if to == other.address]
            assert said
            assert [each.rumours[0].member.name for each in said] == [other.name] * len(said)
            await other.wait_sees([one.name], Status.DEAD)
        await cluster.settle([one, other])
        assert max(len(payload) for payload, _ in cluster.tapped) <= most


@pytest.mark.parametrize("stopped", [0.8, 1.0, 2.0])
@simulated
async def test_a_probe_round_with_late_timers_accuses_no_member_and_costs_a_point_of_health(
    stopped: float, seed: int
) -> None:
    """Also if the process went on before the round was over, or only just after."""
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=LAN)
        await trio.sleep(20)
        cluster.lose(b)
        before = a.gossiper.statistics()
        await ends_of_rounds(1, lambda: a.gossiper.statistics().packets["out", "Ping"])
        await trio.sleep(0.1)  # longer than it waits for the ack of a datagram
        trio.lowlevel.current_clock().jump(stopped)  # type: ignore[attr-defined]  # a MockClock: its timers are all late
        await trio.sleep(0.15)
        after = a.gossiper.statistics()
        assert (after.probes, after.probes_failed) == (before.probes + 1, before.probes_failed)
        assert after.health == before.health + 1
        assert a.sees() == {"n0", "n1"}


@simulated
async def test_constantly_late_timers_mean_bad_health_although_all_members_answer(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=LAN)
        for _ in range(40):
            await trio.sleep(0.3)
            trio.lowlevel.current_clock().jump(0.5)  # type: ignore[attr-defined]  # a MockClock: its timers are all late
        assert min(node.gossiper.statistics().health for node in nodes) >= 3
        await trio.sleep(60)
        assert {node.gossiper.statistics().health for node in nodes} == {0}


@simulated
async def test_nodes_with_occasionally_late_timers_detect_a_lost_machine(seed: int) -> None:
    async with open_cluster() as cluster:
        *nodes, lost = await cluster.start_all(6, profile=LAN)

        async def stand_still(every: float, *, times: int) -> None:
            for _ in range(times):
                await trio.sleep(every)
                trio.lowlevel.current_clock().jump(0.5)  # type: ignore[attr-defined]  # a MockClock: all timers are late

        await stand_still(0.3, times=40)
        await stand_still(7.1, times=5)
        cluster.lose(lost)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(functools.partial(stand_still, 7.1, times=100))
            with trio.fail_after(30):
                await cluster.wait_status(nodes, [lost.name], Status.DEAD)
            nursery.cancel_scope.cancel()


@simulated
async def test_a_node_in_bad_health_takes_longer_rounds() -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(4, profile=LAN)
        for node in nodes[1:]:
            cluster.lose(node)
        await trio.sleep(0.01)
        ends = await ends_of_rounds(4, lambda: nodes[0].gossiper.statistics().probes_failed)
        rounds = [after - before for before, after in itertools.pairwise(ends)]
        assert rounds == pytest.approx([2, 3, 4], abs=0.05), "no relay reports: a point of health after each"


@simulated
async def test_a_node_in_bad_health_waits_longer_between_members_that_answer() -> None:
    async with open_cluster() as cluster:
        node, *_ = await cluster.start_all(3, profile=LAN)
        await ends_of_rounds(1, lambda: node.gossiper.statistics().probes)
        for _ in range(3):  # each refutation costs a point
            node.gossiper.learn([replace(record_of(node, node.name), status=Status.SUSPECT)])
        assert node.gossiper.statistics().health == 3
        ends = await ends_of_rounds(5, lambda: node.gossiper.statistics().probes)
        rounds = [after - before for before, after in itertools.pairwise(ends)]
        assert rounds == pytest.approx([4, 3, 2, 1], abs=0.05), "each answer is a point of health"


@simulated
async def test_a_node_in_bad_health_gives_a_direct_ping_more_time_before_it_asks_relays() -> None:
    async with open_cluster() as cluster:
        node, *others = await cluster.start_all(3, profile=LAN)

        def sent(kind: str) -> int:
            return node.gossiper.statistics().packets.get(("out", kind), 0)

        await ends_of_rounds(1, lambda: sent("Ping"))
        for other in others:
            cluster.lose(other)
        for _ in range(3):
            node.gossiper.learn([replace(record_of(node, node.name), status=Status.SUSPECT)])
        since = len(cluster.tapped)
        (pinged,) = await ends_of_rounds(1, lambda: sent("Ping"))
        (asked,) = await ends_of_rounds(1, lambda: sent("PingRequest"))
        assert asked - pinged == pytest.approx(4 * LAN.probe_timeout, abs=0.05)
        told = [decode_datagram(payload, key=KEY).message for payload, _ in cluster.tapped[since:]]
        (budget,) = {each.budget for each in told if isinstance(each, PingRequest)}
        assert budget == pytest.approx(4 * LAN.relay_budget), "so have the relays"


@simulated
async def test_relays_are_asked_as_soon_as_a_ping_exceeds_the_recent_round_trips() -> None:
    async with open_cluster() as cluster:
        node, *others = await cluster.start_all(3, profile=LAN)
        await trio.sleep(20)

        def sent(kind: str) -> int:
            return node.gossiper.statistics().packets.get(("out", kind), 0)

        for other in others:
            cluster.lose(other)
        (pinged,) = await ends_of_rounds(1, lambda: sent("Ping"))
        (asked,) = await ends_of_rounds(1, lambda: sent("PingRequest"))
        assert asked - pinged == pytest.approx(LAN.shortest_probe_timeout, abs=0.02)


@simulated
async def test_a_relay_forwards_an_ack_that_arrives_after_its_nack(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(3, profile=LAN)
        await trio.sleep(20)
        there_and_back = LAN.relay_budget + 0.1  # too long for the relay, and not for the round
        slow = Verdict(latency=Latency(low=there_and_back / 2, high=there_and_back / 2))
        with (
            cluster.network.partition("n0", "n1"),
            cluster.network.inject(Rule(PacketKind.DATAGRAM, "n2", {"n1"}, slow)),
        ):
            since = len(cluster.tapped)
            await trio.sleep(30)
        _, reported = relaying(cluster, since)
        assert reported, "there were nacks"
        assert {status for node in nodes for _, _, status in node.recorder.changes} == {"alive"}


@simulated
async def test_no_datagram_has_two_rumours_about_one_member() -> None:
    async with open_cluster() as cluster:
        *alive, victim = await cluster.start_all(5, profile=LAN)
        since = len(cluster.tapped)
        cluster.lose(victim)
        await cluster.wait_status(alive, [victim.name], Status.DEAD)
        await trio.sleep(5)
        told = [decode_datagram(payload, key=KEY) for payload, _ in cluster.tapped[since:]]
        names = [[rumour.member.name for rumour in each.rumours] for each in told]
        assert any(victim.name in each for each in names)
        assert [each for each in names if len(each) != len(set(each))] == []


async def ends_of_rounds(count: int, rounds: Callable[[], int]) -> list[float]:
    """When the next ``count`` of those that ``rounds`` counts were over."""
    ends: list[float] = []
    seen = rounds()
    while len(ends) < count:
        await trio.sleep(0.01)
        if rounds() != seen:
            seen = rounds()
            ends.append(trio.current_time())
    return ends


def relaying(cluster: Cluster, since: int) -> tuple[dict[tuple[NodeId, int, NodeId], list[Address]], set[int]]:
    """The receivers of each request for help, by its sender, number and target; and the numbers of the answers."""
    asked, reported = defaultdict(list), set()
    for payload, to in cluster.tapped[since:]:
        envelope = decode_datagram(payload, key=KEY)
        if isinstance(envelope.message, PingRequest):
            asked[envelope.source, envelope.sequence, envelope.message.target].append(to)
        elif isinstance(envelope.message, Nack):
            reported.add(envelope.sequence)
    return dict(asked), reported


@simulated
async def test_a_round_asks_as_many_relays_as_the_profile_says_and_they_report_under_its_number(seed: int) -> None:
    async with open_cluster() as cluster:
        *alive, victim = await cluster.start_all(8, profile=LAN)
        since = len(cluster.tapped)
        cluster.lose(victim)
        await cluster.wait_status(alive, [victim.name], Status.DEAD)
        asked, reported = relaying(cluster, since)
        assert asked
        for (asker, _, target), relays in asked.items():
            assert target.name == victim.name
            assert len(relays) == len(set(relays)) == LAN.indirect_probes
            assert not {asker.name, target.name} & {relay.host for relay in relays}
        assert reported <= {sequence for _, sequence, _ in asked}
        assert reported


@simulated
async def test_datagrams_with_our_own_identity_are_ignored() -> None:
    async with open_cluster() as cluster:
        a, b = await cluster.start_all(2, profile=LAN)
        dead = Rumour(member=replace(record_of(a, b.name), status=Status.DEAD))
        mirror = await cluster.network.at("mirror").bind(Address("mirror", PORT))
        before = a.gossiper.members
        for destination in (a.gossiper.me.id, None):
            said = Envelope(
                source=a.gossiper.me.id, incarnation=9, destination=destination, message=Gossip(), rumours=(dead,)
            )
            await mirror.datagrams.send(encode_datagram(said, key=KEY), a.address)
        await trio.sleep(5)
        assert a.gossiper.members == before


@simulated
async def test_members_confirm_a_suspicion_within_its_shortest_time(seed: int) -> None:
    """In the usual order fewer than four of the eight others come to the suspect within 3 s, more often than not."""
    doubtful = replace(LAN, suspicion_confirmations=4)
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(12, profile=doubtful)
        for members in (12, 11, 10):
            await trio.sleep(1)
            lost = nodes.pop()
            cluster.lose(lost)
            suspected = await nodes[0].wait_sees([lost.name], Status.SUSPECT)
            dead = await nodes[0].wait_sees([], Status.SUSPECT)
            assert dead - suspected < shortest_suspicion(doubtful, members) + 0.1
