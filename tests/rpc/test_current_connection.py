"""Which connection of a peer a pool uses, and what becomes of the others."""

import logging
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from swimring.calls import OutgoingCall
from swimring.certificates.derived_certificates import DerivedCertificates
from swimring.errors import Unreachable
from swimring.identity import NodeId
from swimring.mux import GoAwayCode, RefusalArrived, RefusalCode
from swimring.security import Keyring
from tests.support.calls.manual_peer import THERE, open_bench, seconds_until
from tests.support.calls.rpc_endpoints import PATIENT, two_ends
from tests.support.membership.member_table import member


@pytest.mark.parametrize(
    ("name", "first", "second", "winner"),
    [
        ("a", "accept", "dial", 0),
        ("a", "dial", "accept", 1),
        ("z", "accept", "dial", 1),
        ("z", "dial", "accept", 0),
        ("z", "accept", "accept", 1),
        ("a", "dial", "dial", 1),
    ],
)
async def test_the_connection_of_the_smaller_name_wins_and_else_the_later_one(
    autojump_clock, name, first, second, winner
):
    async with open_bench() as bench:
        peers = [await getattr(bench, way)(name) for way in (first, second)]
        assert bench.pool.current(name) is peers.pop(winner).connection
        assert peers[0].connection.superseded
        assert peers[0].connection.open
        assert bench.pool.dialler.in_flight == {}


async def test_a_peer_that_dials_twice_against_a_connection_has_lost_it(autojump_clock):
    async with open_bench() as bench:
        old, _, new = await bench.dial("z"), await bench.accept("z"), await bench.accept("z")
        assert bench.pool.current("z") is new.connection
        assert old.connection.ended.is_set()
        assert bench.lost == []


async def test_a_connection_that_takes_no_more_calls_yields_to_any_other(autojump_clock):
    async with open_bench() as bench:
        old = await bench.dial("z")
        old.connection.go_away(GoAwayCode.DRAINING, "leaving")
        new = await bench.accept("z")
        assert bench.pool.current("z") is new.connection


async def test_a_later_life_ends_all_connections_of_earlier_ones_and_keeps_them_out(autojump_clock):
    async with open_bench() as bench:
        others = [await bench.accept(name) for name in "aazz"]
        earlier = [await bench.accept(), await bench.accept()]
        later = await bench.accept(generation=2)
        stale = await bench.accept()
        assert [event.code for event in stale.got(RefusalArrived)] == [RefusalCode.STALE]
        assert all(peer.connection.ended.is_set() for peer in earlier)
        assert bench.pool.connections == tuple(peer.connection for peer in (*others, later))


@pytest.mark.parametrize(("wanted", "is_found"), [(1, True), (2, True), (3, False)])
async def test_a_connection_serves_calls_to_its_life_and_to_earlier_ones(autojump_clock, wanted, is_found):
    async with open_bench() as bench:
        connection = (await bench.accept(generation=2)).connection
        assert bench.pool.current("peer", wanted) is (connection if is_found else None)
        assert bench.pool.connected("peer", wanted) is (connection.outbound if is_found else None)
        assert await bench.pool.running_generation(member("peer")) == 2
        connection.end_idle()
        assert bench.pool.current("peer", wanted) is bench.pool.connected("peer", wanted) is None


async def test_a_client_is_found_without_a_generation(autojump_clock):
    async with open_bench() as bench:
        connection = (await bench.accept(generation=0, client=True)).connection
        assert await bench.pool.connect("peer", None) is bench.pool.current("peer") is connection
        assert bench.pool.connected("peer") is connection.outbound
        assert (await bench.pool.peer("peer")).generation == 0


@pytest.mark.parametrize("greets", [True, False])
@pytest.mark.parametrize(
    ("generation", "is_dead", "ends"), [(1, True, False), (2, True, True), (3, True, True), (2, False, False)]
)
async def test_a_death_ends_the_connection_or_dial_of_that_life_and_of_earlier_ones(
    autojump_clock, greets, generation, is_dead, ends
):
    async with open_bench(is_dead=lambda *_: is_dead) as bench:
        others = [await bench.accept(name) for name in "az"]
        peer = await bench.dial(generation=2, greets=greets)
        bench.pool.end_life("peer", generation)
        await wait_all_tasks_blocked()
        assert peer.connection.ended.is_set() == ends
        assert all(other.connection.usable for other in others)


async def test_a_dead_member_is_dialled_only_to_ask_for_its_generation(autojump_clock):
    async with open_bench(is_dead=lambda *_: True) as bench:
        with pytest.raises(Unreachable):
            await bench.pool.connect("peer", THERE, 1)
        assert bench.pool.dialler.count == len(bench.lost) == 0
        with pytest.raises(Unreachable):
            await bench.pool.running_generation(member("peer"))
        assert bench.dials == 1


@pytest.mark.parametrize(("tunnel", "generation", "has_died"), [(False, 1, True), (True, 1, False), (True, 2, True)])
async def test_a_refused_knock_proves_a_death_unless_the_peer_needed_a_tunnel(
    autojump_clock, tunnel, generation, has_died
):
    async with open_bench(member=partial(member, generation=generation)) as bench:
        peer = await bench.accept(tunnel=tunnel)
        await peer.stream.aclose()
        await peer.connection.ended.wait()
        assert bench.lost == bench.reports.of["closed"] == ["peer"]
        assert await bench.pool.has_died(NodeId("peer", 1)) == has_died


async def test_only_the_oldest_stranger_makes_room_for_another(autojump_clock):
    async with open_bench(limits=replace(PATIENT, strangers=2)) as bench:
        peers = [await bench.dial("dialled", greets=False), await bench.accept("adopted")]
        peers += [await bench.accept(greets=False) for _ in range(3)]
        assert peers.pop(2).connection.ended.is_set()
        assert bench.pool.connections == tuple(peer.connection for peer in peers)


async def test_a_closed_pool_neither_accepts_nor_dials_and_suspects_no_peer(autojump_clock):
    async with open_bench() as bench:
        await bench.accept("connected")
        await bench.dial("dialled", greets=False)
        bench.pool.close()
        late = await bench.accept()
        assert [event.code for event in late.got(RefusalArrived)] == [RefusalCode.BUSY]
        bench.pool.dial_again(member("peer"))
        assert (bench.pool.connections, bench.pool.dialler.count, bench.lost) == ((), 0, [])


@pytest.mark.parametrize(("tunnel", "is_member"), [(False, True), (True, True), (False, False)])
async def test_only_the_loss_of_a_direct_connection_to_a_member_counts_against_its_link(
    autojump_clock, tunnel, is_member
):
    async with open_bench(member=lambda name: member(name) if is_member else None) as bench:
        peer = await bench.accept(tunnel=tunnel)
        await peer.stream.aclose()
        await peer.connection.ended.wait()
        has_broken = bench.pool._detours.history.has_just_broken(NodeId("peer", 1), now=trio.current_time())
        assert has_broken == (is_member and not tunnel)


def tunnel_pair():
    here, there = memory_stream_pair()
    here.relay = "relay"
    return here, there


async def test_a_tunnel_carries_calls_until_a_direct_connection_takes_over(autojump_clock, caplog):
    caplog.set_level(logging.INFO)
    async with two_ends() as (a, b, _), trio.open_nursery() as nursery:
        here, there = tunnel_pair()
        target = replace(member("b"), address=b.address)
        tunnelled = await a.pool.connection_over(here, target, insists_on_tls=False)
        nursery.start_soon(tunnelled.run)
        nursery.start_soon(b.pool.serve_stream, there, a.address)
        with trio.fail_after(60):
            await tunnelled.ready.wait()
            assert (a.pool.relays(), b.pool.relays()) == ({"b": "relay"}, {})
            fields = {"data": bytes(200_000)}  # more than leaves without acknowledgements
            assert await tunnelled.outbound.request(OutgoingCall(fields=fields)) == fields
            a.pool.dial_again(target)
            await tunnelled.ended.wait()
        assert a.pool.relays() == {}
    assert [record.peer for record in caplog.records if record.event == "connection.direct"] == ["b"]


@pytest.mark.parametrize("insists", [True, False])
async def test_a_tunnel_waits_for_tls_that_its_target_does_not_announce_only_if_it_insists(autojump_clock, insists):
    async with open_bench(derived=DerivedCertificates(Keyring([bytes(32)]), required=False)) as bench:
        with pytest.raises(TimeoutError) if insists else nullcontext():
            await bench.pool.connection_over(tunnel_pair()[0], member("peer"), insists_on_tls=insists)


async def test_a_drain_ends_a_dial_that_has_no_socket(autojump_clock):
    async with open_bench() as bench:
        bench.held = trio.Event()
        bench.pool.dial_again(member("peer"))
        assert await seconds_until(bench.pool.drain) == 0
        assert bench.pool.dialler.in_flight == {}
