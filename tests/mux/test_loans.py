"""Windows that grow: what a stream asks for, and that no loan breaks the limits of its reader."""

from random import Random

import pytest

from swimring.errors import RemoteProtocolError
from swimring.identity import NodeId
from swimring.mux import CallHeader, Limits, PongArrived, Session, encode_fields, stream_ids
from swimring.mux.events import TimedPongArrived
from swimring.mux.streams import TIMED_PING
from swimring.mux.window_tuning import ReadMeter, RoundTrip

KIB = 1024
MIB = 1024 * KIB
DATA = memoryview(bytes(8 * MIB))


def connected(limits):
    """Return a writer, a reader with ``limits``, and the ids of two streams between them."""
    writer = Session(me=NodeId("writer", 1), cluster="test", limits=Limits(), dialled=True)
    reader = Session(me=NodeId("reader", 1), cluster="test", limits=limits, dialled=False)
    reader.receive(writer.bytes_to_send())
    writer.receive(reader.bytes_to_send())
    call_id = writer.request(CallHeader(ns="s", cmd="c", streams=("a", "b")), encode_fields({}))
    reader.receive(writer.bytes_to_send())
    return writer, reader, list(stream_ids(call_id, 2))


def borrow(writer, stream_id, window):
    writer.streams._streams[stream_id].allowance.borrow(window, writer._state.data_allowance)


@pytest.mark.parametrize("number", range(3))
def test_drawn_loans_keep_the_limits_of_the_reader_and_all_credit_returns(number):
    dice = Random(number)
    writer, reader, streams = connected(Limits())
    unread = dict.fromkeys(streams, 0)
    most = 0

    def exchange():
        for event in reader.receive(writer.bytes_to_send(16 * MIB)):
            unread[event.stream_id] += len(event.data)
        writer.receive(reader.bytes_to_send())

    for _ in range(150):
        stream = dice.choice(streams)
        borrow(writer, stream, dice.choice([0, MIB, 64 * MIB, 64 * MIB]))
        writer.send(stream, DATA[: dice.choice([KIB, 100 * KIB, 8 * MIB])])
        exchange()
        most = max(most, sum(unread.values()))
        stream = dice.choice(streams)
        count = min(unread[stream], dice.choice([60 * KIB, 200 * KIB, 200 * KIB, 8 * MIB]))
        unread[stream] -= count
        reader.consume(stream, count)
        exchange()
    assert 3 * MIB < most <= 4 * MIB + 2 * 512 * KIB
    for stream in streams:
        reader.consume(stream, unread[stream])
    exchange()
    for stream in streams:
        borrow(writer, stream, 0)
        assert 508 * KIB < writer.send(stream, DATA) <= 512 * KIB


def test_a_loan_ends_at_the_quarter_also_when_the_credit_of_the_connection_returns_first():
    writer, _, [stream, _] = connected(Limits())
    borrow(writer, stream, 64 * MIB)
    assert writer.send(stream, DATA) == 4 * MIB
    writer._state.data_allowance.grant(MIB)
    assert writer.send(stream, DATA) == 0


@pytest.mark.parametrize("size", [100, 3 * KIB, 4 * KIB - 1, 5 * KIB])
def test_the_smallest_share_beside_a_loan_is_enough_for_credit_to_return(size):
    writer, reader, [paused, stream] = connected(Limits())
    borrow(writer, paused, 4 * MIB)
    writer.streams._borrowers[paused] = writer.streams._streams[paused].allowance
    writer.send(paused, DATA)
    writer._state.data_allowance.spend(11 * MIB)  # as hundreds of paused streams would
    for _ in range(50):
        count = writer.send(stream, DATA[:size])
        assert 0 < count <= 4 * KIB
        reader.receive(writer.bytes_to_send(16 * MIB))
        reader.consume(stream, count)
        writer.receive(reader.bytes_to_send())


@pytest.mark.parametrize("limits", [Limits(stream_window=256 * KIB), Limits(connection_window=2 * MIB)])
def test_a_reader_that_lends_nothing_is_not_pinged_and_refuses_a_loan(limits):
    writer, reader, [stream, _] = connected(limits)
    assert "loans" not in reader.hello.features
    assert not writer.streams.time_round_trip(0.0)
    writer.streams._streams[stream].allowance.available += 1
    writer.send(stream, DATA)
    with pytest.raises(RemoteProtocolError, match="exceed the remaining credit"):
        reader.receive(writer.bytes_to_send(16 * MIB))


def test_a_reader_refuses_one_byte_more_than_the_quarter():
    writer, reader, [stream, _] = connected(Limits())
    writer.streams._streams[stream].allowance.available = 4 * MIB + 1
    writer.send(stream, DATA[: 4 * MIB])
    reader.receive(writer.bytes_to_send(16 * MIB))
    writer.send(stream, DATA)
    with pytest.raises(RemoteProtocolError, match="exceed the remaining credit"):
        reader.receive(writer.bytes_to_send())


def test_only_the_answer_to_a_timed_ping_is_kept_from_the_program():
    writer, reader, _ = connected(Limits())

    def answers():
        reader.receive(writer.bytes_to_send())
        return writer.receive(reader.bytes_to_send())

    writer.ping(TIMED_PING)
    assert answers() == [PongArrived(payload=TIMED_PING)]
    assert writer.streams.time_round_trip(0.0)
    assert answers() == [TimedPongArrived()]


def test_the_shortest_round_trip_counts_and_pings_are_rare_and_stop_for_a_near_peer():
    round_trip = RoundTrip()
    assert round_trip.far_seconds is None
    for asked_at, seconds, shortest in (0, 0.25, 0.25), (1, 0.5, 0.25), (2, 0.125, 0.125), (3, 0.004, None):
        assert round_trip.is_ping_due(asked_at)
        round_trip.note_ping(asked_at)
        assert not round_trip.is_ping_due(asked_at + 60)
        round_trip.note_pong(asked_at + seconds)
        assert not round_trip.is_ping_due(asked_at + 0.9)
        assert round_trip.far_seconds == shortest
    assert not round_trip.is_ping_due(60)


@pytest.mark.parametrize(
    ("round_trip", "read", "elapsed", "is_only_stream", "window"),
    [
        (0.125, MIB, 0.125, False, 3 * MIB // 2),
        (0.125, MIB, 0.25, True, 3 * MIB // 4),
        (0.125, 4 * MIB, 0.1, True, None),
        (None, MIB, 0.04, True, None),
        (None, 2 * MIB, 0.0, True, 2 * MIB),
        (None, 2 * MIB, 0.1, True, MIB),
        (None, 8 * MIB, 0.1, True, 2 * MIB),
        (None, 8 * MIB, 0.1, False, 0),
    ],
)
def test_a_window_follows_what_was_read(round_trip, read, elapsed, is_only_stream, window):
    meter = ReadMeter(read=7, activity=1, now=0.0)
    assert meter.end_sample(read=7 + read, round_trip=round_trip, is_only_stream=is_only_stream, now=elapsed) == window


def test_a_near_stream_borrows_nothing_for_a_second_after_another_call():
    meter = ReadMeter(read=0, activity=1, now=0.0)
    meter.note_activity(3, now=0.0)
    windows = []
    for number, now in enumerate([0.999, 1.0], start=1):
        meter.note_activity(3, now=now)
        windows.append(meter.end_sample(read=number * 2 * MIB, round_trip=None, is_only_stream=True, now=now))
    assert windows == [0, 2 * MIB]
