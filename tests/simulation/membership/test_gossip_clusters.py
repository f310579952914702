"""Whole clusters of gossipers in virtual time: how fast changes are detected and spread."""

from __future__ import annotations

import dataclasses

import pytest
import trio

from swimring.identity import Address
from swimring.swim import Metadata, Profile, Status, shortest_suspicion
from swimring.testing import PacketKind, Verdict, open_simulated_network, run_simulation
from tests.support.membership.gossip_nodes import PORT, Cluster, Rule, open_cluster, record_of, simulated

LOCAL, LAN = Profile.local(), Profile.lan()


@pytest.mark.costly
@pytest.mark.parametrize("profile", [LOCAL, LAN], ids=["local", "lan"])
@pytest.mark.parametrize("count", [2, 10, 30])
@simulated
async def test_a_mass_join_is_complete_within_a_second(profile: Profile, count: int, seed: int) -> None:
    async with open_cluster() as cluster:
        started = trio.current_time()
        nodes = await cluster.start_all(count, profile=profile)
        assert trio.current_time() - started <= 1.0
        assert all(node.recorder.failed_duties == [] for node in nodes)


@pytest.mark.costly
@pytest.mark.parametrize("profile", [LOCAL, LAN], ids=["local", "lan"])
@pytest.mark.parametrize("count", [3, 6, 10])
@simulated
async def test_a_lost_machine_is_dead_after_a_probe_and_the_shortest_suspicion(
    profile: Profile, count: int, seed: int
) -> None:
    async with open_cluster() as cluster:
        *others, victim = await cluster.start_all(count, profile=profile)
        await trio.sleep(10)
        lost = trio.current_time()
        cluster.lose(victim)
        took = await cluster.wait_status(others, ["n" + str(count - 1)], Status.DEAD) - lost
        shortest = shortest_suspicion(profile, count)
        # By chance it may be probed late: at worst it was first in one random order and is last in the next.
        assert shortest < took < shortest + 2 * (count - 1) * profile.probe_interval + 2
        # the nacks arrived in time, so the death did not lower any health score
        assert [node.gossiper.statistics().health for node in others] == [0] * len(others) or count == 3


@pytest.mark.parametrize("count", [2, 3, 5, 10])
@simulated
async def test_a_killed_process_is_known_at_once_when_a_connection_to_it_is_lost(count: int, seed: int) -> None:
    async with open_cluster() as cluster:
        *others, victim = await cluster.start_all(count, profile=LOCAL)
        await trio.sleep(5)
        killed = trio.current_time()
        cluster.crash(victim)
        for node in others[:2]:
            node.gossiper.suspect_connection(victim.name)
        took = await cluster.wait_status(others, [f"n{count - 1}"], Status.DEAD) - killed
        assert took < 0.3


@simulated
async def test_a_killed_process_is_known_within_two_probe_rounds_without_any_connection(seed: int) -> None:
    """A round asks each of the two others once, in any order: last in one that follows one in which it was first."""
    async with open_cluster() as cluster:
        *others, _ = nodes = await cluster.start_all(3, profile=LOCAL)
        await trio.sleep(5)
        killed = trio.current_time()
        cluster.crash(nodes[2])
        assert await cluster.wait_status(others, ["n2"], Status.DEAD) - killed < 3 * LOCAL.probe_interval + 0.5


@simulated
async def test_where_refusals_prove_nothing_a_killed_process_is_dead_after_a_suspicion(seed: int) -> None:
    profile = dataclasses.replace(LAN, refusals_to_confirm=None)
    async with open_cluster() as cluster:
        *others, victim = await cluster.start_all(10, profile=profile)
        await trio.sleep(5)
        killed = trio.current_time()
        cluster.crash(victim)
        for node in others[:2]:
            node.gossiper.suspect_connection(victim.name)
        took = await cluster.wait_status(others, [victim.name], Status.DEAD) - killed
        assert shortest_suspicion(profile, 10) < took < shortest_suspicion(profile, 10) + 4


@simulated
async def test_a_leave_is_seen_as_left_and_never_as_failed(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=LAN)
        await trio.sleep(5)
        leaver, *others = nodes
        said = trio.current_time()
        await leaver.gossiper.leave()
        assert trio.current_time() - said == pytest.approx(LAN.leave_propagate)
        assert {frozenset(node.sees(Status.LEFT)) for node in others} == {frozenset({leaver.name})}
        cluster.crash(leaver)
        await trio.sleep(30)
        assert all(node.recorder.statuses(leaver.name) == ["alive", "left"] for node in others)


@simulated
@pytest.mark.three_cases
async def test_a_restart_under_a_new_generation_is_known_to_all_within_three_rounds_of_gossip(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=LAN)
        cluster.crash(nodes[9])
        await trio.sleep(seed % 3 * 6)  # before, during and after its death became known
        started = trio.current_time()
        again = await cluster.start("n9", generation=2, join=["n0"])
        for node in nodes[:9]:
            await node.wait(lambda node=node: (m := node.gossiper.member("n9")) is not None and m.generation == 2)  # type: ignore[misc]  # mypy: no types in lambda defaults
        # Of 300 seeds, half took less than half a round, 9 in 10 two rounds, three more than that.
        assert trio.current_time() - started < 3 * LAN.gossip_interval + 0.05
        await cluster.settle([*nodes[:9], again])


@pytest.mark.costly
@simulated
async def test_a_partition_longer_than_all_suspicions_heals(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=LAN)
        left, right = nodes[:5], nodes[5:]
        with cluster.network.partition([n.name for n in left], [n.name for n in right]):
            await trio.sleep(60)
            assert all(node.sees() == {n.name for n in left} for node in left)
            assert all(node.sees() == {n.name for n in right} for node in right)
        healed = trio.current_time()
        assert await cluster.settle(nodes) - healed <= 45


@simulated
async def test_an_update_that_gossip_lost_arrives_long_before_the_next_push_pull(seed: int) -> None:
    rarely = dataclasses.replace(LAN, push_pull_interval=1e6)
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=rarely)
        await trio.sleep(10)
        deaf, *others = nodes
        deafness = Rule(PacketKind.DATAGRAM, deaf.name, {node.name for node in others}, Verdict(cut=True))
        with cluster.network.inject(deafness):
            await others[0].gossiper.update_metadata(Metadata(weight=7))
            await trio.sleep(5)  # the rumour has been sent as often as the limit says
        lifted = trio.current_time()
        await deaf.wait(lambda: record_of(deaf, others[0].name).metadata.weight == 7)
        assert trio.current_time() - lifted < 3


@pytest.mark.costly
@simulated
async def test_a_lost_update_arrives_while_other_updates_are_repeated(seed: int) -> None:
    talkative = dataclasses.replace(LAN, push_pull_interval=1e6, retransmit_multiplier=30)  # as in a large cluster
    async with open_cluster() as cluster:
        deaf, *others = await cluster.start_all(10, profile=talkative)
        a, b = others[:2]
        await trio.sleep(10)
        with cluster.network.inject(Rule(PacketKind.DATAGRAM, deaf.name, {a.name}, Verdict(cut=True))):
            with cluster.network.partition([deaf.name], [node.name for node in others]):
                await a.gossiper.update_metadata(Metadata(weight=7))
                await trio.sleep(3.8)  # the rumour has been sent as often as the limit says, and no member is dead yet
            assert record_of(deaf, a.name).metadata.weight != 7
            for number in range(8):
                await b.gossiper.update_metadata(Metadata(tags={"n": str(number)}))
                await trio.sleep(2)
                assert b.gossiper.statistics().rumours
            assert record_of(deaf, a.name).metadata.weight == 7


@pytest.mark.costly
@simulated
async def test_equal_views_are_never_exchanged_because_of_checksums(seed: int) -> None:
    rarely = dataclasses.replace(LAN, push_pull_interval=1e6)
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=rarely)
        await trio.sleep(10)
        before = [node.gossiper.statistics().exchanges for node in nodes]
        await trio.sleep(100)
        assert [node.gossiper.statistics().exchanges for node in nodes] == before


@pytest.mark.costly
@simulated
async def test_no_member_is_declared_dead_with_five_percent_packet_loss(seed: int) -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=LAN)
        with cluster.network.loss(0.05):
            await trio.sleep(100)
        assert all("dead" not in status for node in nodes for _, _, status in node.recorder.changes)
        await cluster.settle(nodes)


@simulated
async def test_two_clusters_never_merge() -> None:
    async with open_cluster() as cluster:
        red = [await cluster.start(f"r{n}", cluster="red", seeds=["b0"], profile=LOCAL) for n in range(3)]
        blue = [await cluster.start(f"b{n}", cluster="blue", seeds=["r0"], profile=LOCAL) for n in range(3)]
        for node, first in [(red[1], "r0"), (red[2], "r0"), (blue[1], "b0"), (blue[2], "b0")]:
            await node.gossiper.join([Address(first, PORT)])
        assert await red[0].gossiper.join([Address("b0", PORT)]) == 0
        await trio.sleep(60)
        assert all(node.sees() == {"r0", "r1", "r2"} for node in red)
        assert all(node.sees() == {"b0", "b1", "b2"} for node in blue)
        assert ("stream", "cluster") in blue[0].recorder.refused
        assert ("stream", "cluster") in red[0].recorder.refused


@simulated
async def test_nodes_started_before_their_seed_find_it_by_themselves(seed: int) -> None:
    async with open_cluster() as cluster:
        early = [await cluster.start(f"n{n}", seeds=["seed"], profile=LOCAL) for n in range(2)]
        await trio.sleep(20)
        started = trio.current_time()
        late = await cluster.start("seed", profile=LOCAL)
        await cluster.settle([*early, late])
        assert trio.current_time() - started < LOCAL.heal_interval * 1.25 + 1


@simulated
async def test_a_quiet_cluster_sends_two_datagrams_a_second_and_node() -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(10, profile=LAN)
        await trio.sleep(60)
        before = [node.gossiper.statistics() for node in nodes]
        await trio.sleep(100)
        after = [node.gossiper.statistics() for node in nodes]
        sent = sum(b.datagrams_sent - a.datagrams_sent for a, b in zip(before, after, strict=True)) / 100 / len(nodes)
        size = sum(b.bytes_sent - a.bytes_sent for a, b in zip(before, after, strict=True)) / 100 / len(nodes)
        assert sent == pytest.approx(2.0, rel=0.05)
        assert size < 150


@simulated
async def test_a_machine_accuses_no_member_when_it_wakes_up() -> None:
    async with open_cluster() as cluster:
        nodes = await cluster.start_all(5, profile=LAN)
        with cluster.network.isolate("n4"):
            await nodes[0].wait_sees({"n4"}, Status.SUSPECT)
        clock = trio.lowlevel.current_clock()
        clock.jump(40)  # type: ignore[attr-defined]  # a MockClock: all timers are late at once
        await trio.sleep(30)
        assert all("dead" not in status for node in nodes for _, _, status in node.recorder.changes)
        await cluster.settle(nodes)


def test_the_same_seed_repeats_every_delivery() -> None:
    async def scenario() -> str:
        async with open_simulated_network() as network, trio.open_nursery() as nursery:
            cluster = Cluster(network, nursery)
            nodes = await cluster.start_all(5, profile=dataclasses.replace(LAN, push_pull_interval=5))
            with network.loss(0.2):
                await trio.sleep(20)
            cluster.crash(nodes[4])
            await trio.sleep(20)
            nursery.cancel_scope.cancel()
        return str(network.trace.digest)

    assert run_simulation(scenario, seed=5) == run_simulation(scenario, seed=5)
    assert run_simulation(scenario, seed=5) != run_simulation(scenario, seed=6)
