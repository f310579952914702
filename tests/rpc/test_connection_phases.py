"""The phases of a connection, and what it reports in each."""

import logging
import math

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swimring.calls import ConnectionPhase, ConnectionReplaced, OutgoingCall
from swimring.codec import encode
from swimring.errors import Draining, Unreachable
from swimring.identity import NodeId
from swimring.mux import CallArrived, GoAwayArrived, GoAwayCode, Secret, encode_fields
from swimring.mux.events import ReassuranceArrived
from tests.support.calls.manual_peer import THERE, open_bench, seconds_until
from tests.support.calls.rpc_endpoints import PATIENT


def state(connection):
    return connection.phase, connection.usable, connection.open, connection.finishing


async def test_a_connection_passes_its_phases_and_never_goes_back(autojump_clock):
    async with open_bench() as bench:
        peer = await bench.accept(greets=False)
        connection = peer.connection
        assert state(connection) == (ConnectionPhase.HANDSHAKE, False, False, False)
        assert type(connection.unusable("k")) is Unreachable
        await peer.talk()
        assert state(connection) == (ConnectionPhase.SERVING, True, True, False)
        peer.session.go_away(GoAwayCode.DRAINING, "leaving")
        await peer.talk()
        assert state(connection) == (ConnectionPhase.WINDING_DOWN, False, True, False)
        assert type(connection.unusable("k")) is Draining
        assert not peer.got(GoAwayArrived)
        connection.finish()
        assert state(connection) == (ConnectionPhase.WRITING_ONLY, False, False, True)
        assert await seconds_until(connection.ended.wait) == 0
        connection.finish()
        assert state(connection) == (ConnectionPhase.ENDED, False, False, True)
        assert type(connection.unusable("k")) is Unreachable
        assert connection.unusable("k").reason == connection.reason != ""
        assert connection.reason in repr(connection)


async def test_after_a_failed_write_a_connection_reads_for_half_a_second(autojump_clock):
    async with open_bench() as bench:
        peer = await bench.accept()
        async with peer.connection.outbound.open(OutgoingCall("s", "c")) as call:
            await peer.talk()
            peer.stream.receive_stream.close()
            peer.connection.ping()
            await wait_all_tasks_blocked()
            assert state(peer.connection) == (ConnectionPhase.READING_ONLY, False, False, False)
            assert peer.connection.reason
            peer.session.reply(peer.got(CallArrived)[0].call_id, encode(7))
            await peer.write()
            assert await call.result() == 7
        assert await seconds_until(peer.connection.ended.wait) == 0.5


async def test_a_connection_that_is_superseded_before_its_hello_answers_and_makes_no_calls(autojump_clock):
    async with open_bench() as bench:
        peer = await bench.accept(greets=False)
        peer.connection.end_idle()
        assert peer.connection.phase is ConnectionPhase.HANDSHAKE
        await peer.talk()
        assert peer.connection.phase is ConnectionPhase.WINDING_DOWN
        assert type(peer.connection.unusable("k")) is ConnectionReplaced


async def test_a_side_that_takes_no_calls_may_still_make_some(autojump_clock):
    async with open_bench() as bench:
        peer = await bench.accept()
        peer.connection.go_away(GoAwayCode.DRAINING, "leaving")
        peer.connection.end_idle()  # only the first GOAWAY counts
        assert peer.connection.usable


async def test_a_hello_that_is_read_after_the_end_does_not_return_the_connection_to_its_pool(autojump_clock):
    async with open_bench() as bench:
        peer = await bench.accept(greets=False)
        peer.connection.close("first")
        peer.connection.close("second")
        await peer.connection.ended.wait()
        peer.connection.receive_bytes(peer.session.bytes_to_send())
        assert (bench.pool.connections, bench.pool.current("peer"), peer.connection.reason) == ((), None, "first")


@pytest.mark.parametrize(("error", "crashed"), [(OSError("boom"), []), (KeyError("boom"), ["connection"])])
async def test_only_a_fault_of_this_node_counts_as_a_crash(autojump_clock, error, crashed):
    async with open_bench() as bench:
        peer = await bench.accept()
        peer.connection.crash(error)
        assert await seconds_until(peer.connection.ended.wait) == 0
        assert bench.reports.of["crashed"] == crashed
        assert "boom" in peer.connection.reason


@pytest.mark.parametrize(
    ("case", "is_warning"), [("cluster", False), ("silent", False), ("secret", True), ("malformed", True)]
)
async def test_a_failed_handshake_is_counted_by_its_cause(autojump_clock, caplog, case, is_warning):
    secret = Secret(keys=(b"k" * 32,), nonce=bytes(32))
    async with open_bench(secret=lambda: secret) as bench:
        cluster = "another" if case == "cluster" else "test"
        peer = await bench.accept(greets=False, cluster=cluster, secret=None if case == "secret" else secret)
        if case != "malformed":
            await peer.write()
        await peer.stream.send_eof()
        await peer.connection.ended.wait()
        assert bench.reports.of["refused"] == [case]
        assert bench.reports.of["closed"] == bench.lost == []
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert [str(THERE) in text for text in warnings] == [True] * is_warning


@pytest.mark.parametrize(("is_suspect", "pings", "grace"), [(True, 2, 0), (False, 0, PATIENT.cancel_grace)])
async def test_a_suspect_gets_a_ping_each_second_while_its_data_arrives(autojump_clock, is_suspect, pings, grace):
    async with open_bench(is_suspect=lambda _name: is_suspect) as bench:
        peer = await bench.accept()
        for _ in range(4):
            await trio.sleep(0.6)
            peer.ask(encode_fields({"data": bytes(1000)}))
            await peer.talk()
        assert len(peer.got(ReassuranceArrived)) == pings
        assert peer.connection.cancel_grace == grace
        assert bench.pool.last_bulk(NodeId("peer", 1)) == pytest.approx(trio.current_time())
        assert bench.pool.last_bulk(NodeId("peer", 0)) == bench.pool.last_bulk(NodeId("peer", 2)) == -math.inf


@pytest.mark.parametrize("tunnel", [False, True])
async def test_a_connection_knows_its_streams_and_whether_it_is_a_tunnel(autojump_clock, tunnel):
    async with open_bench() as bench:
        peer, other = await bench.accept(tunnel=tunnel), await bench.dial("other")
        assert (peer.connection.is_tunnelled, other.connection.is_tunnelled) == (tunnel, False)
        async with peer.connection.outbound.open(OutgoingCall("s", "c", streams={"data": None})) as call:
            assert peer.connection.carries(call.streams["data"])
            assert not other.connection.carries(call.streams["data"])
            found = bench.pool.statistics()
            assert (found.connections, found.streams, found.calling, found.handling, found.relayed) == (2, 1, 1, 0, 0)
