"""No stream or call can use up, or break, what all those of a connection share."""

import random

import pytest

from swimring.mux import CallHeader, DataArrived, Limits, ResetArrived, ResetCode, encode_fields
from tests.support.wire.session_link import Link

KIB = 1024
MIB = 1024 * KIB
BODY = encode_fields({})


def open_streams(link, count):
    header = CallHeader(ns="s", cmd="c", streams=("x",))
    ids = [link.here.request(header, BODY) + 2 for _ in range(count)]
    link.pump()
    return ids


def fill(link, ids, *, piece=100 * KIB):
    """Send on all streams until none has credit; return the bytes that have arrived, by stream."""
    arrived = dict.fromkeys(ids, 0)
    data = bytes(piece)
    while sum(link.here.send(stream_id, data) for stream_id in ids):
        for event in link.pump()[1]:
            if isinstance(event, DataArrived):
                arrived[event.stream_id] += len(event.data)
    return arrived


@pytest.mark.parametrize("window", [16 * KIB, 256 * KIB])
def test_unread_data_stays_within_twice_the_window_however_it_is_read(window):
    rng = random.Random(window)
    link = Link(Limits(connection_window=window))
    ids = open_streams(link, 150)
    unread = fill(link, ids)
    assert sum(unread.values()) == 2 * window
    for _ in range(20):
        for stream_id in rng.sample(ids, 30):
            count = rng.choice([unread[stream_id], unread[stream_id] // 2])
            link.there.consume(stream_id, count)
            unread[stream_id] -= count
        link.pump()
        for stream_id, count in fill(link, rng.sample(ids, 60)).items():
            unread[stream_id] += count
        assert sum(unread.values()) <= 2 * window


def test_an_advance_is_paid_back_and_a_lone_stream_gets_none():
    link = Link(Limits(connection_window=64 * KIB))
    ids = open_streams(link, 40)
    for stream_id, count in fill(link, ids).items():
        link.there.consume(stream_id, count)
        link.there.reset(stream_id, ResetCode.UNWANTED, "read")
    link.pump()
    [arrived] = fill(link, open_streams(link, 1)).values()
    assert 48 * KIB <= arrived <= 64 * KIB  # up to a step of credit is not returned yet


def test_a_stream_that_opens_beside_a_full_window_gets_credit():
    link = Link(Limits(connection_window=256 * KIB))
    assert sum(fill(link, open_streams(link, 1), piece=MIB).values()) == 256 * KIB
    [later] = open_streams(link, 1)
    assert link.here.send(later, b"hello") == 5


def test_beside_paused_streams_one_that_is_read_keeps_its_share_and_a_small_piece_stays_whole():
    link = Link(Limits(connection_window=MIB))
    *paused, read, small = open_streams(link, 122)
    fill(link, paused)
    assert link.here.send(small, bytes(6_000)) == 6_000
    link.pump()
    link.there.consume(read, fill(link, [read])[read])
    link.pump()
    assert fill(link, [read]) == {read: 8 * KIB}


def test_small_pieces_that_fit_the_window_need_no_reader_however_many_streams_are_open():
    link = Link(Limits(connection_window=MIB))
    for stream_id in open_streams(link, 400)[: MIB // 6_000]:
        assert link.here.send(stream_id, bytes(6_000)) == 6_000
        link.pump()


@pytest.mark.slow
def test_a_window_beyond_what_a_sender_uses_has_an_advance_too():
    link = Link(Limits(connection_window=128 * MIB))
    assert all(fill(link, open_streams(link, 1_500), piece=MIB).values())


@pytest.mark.parametrize("callers_last_frame", ["END", "RESET"])
def test_both_sides_free_the_place_of_a_stream_at_the_same_frame(callers_last_frame):
    link = Link(Limits(streams=2))
    [stream_id] = open_streams(link, 1)
    link.there.reply(stream_id - 2, BODY)
    link.there.send(stream_id, bytes(1_000))
    link.there.finish(stream_id)
    link.there.reset(stream_id, ResetCode.UNWANTED, "not read to its end")
    link.here.receive(link.there.bytes_to_send(limit=1))  # only the reply
    if callers_last_frame == "END":
        link.here.finish(stream_id)
        link.there.receive(link.here.bytes_to_send())
        while link.here.open_streams:
            link.here.receive(link.there.bytes_to_send(limit=1))
    else:
        link.here.reset(stream_id, ResetCode.UNWANTED, "left early")
    link.here.request(CallHeader(ns="s", cmd="c", streams=("x",)), BODY)
    link.there.receive(link.here.bytes_to_send())
    assert link.there.open_streams == 1


@pytest.mark.slow
def test_each_message_within_a_large_limit_gets_its_credit():
    link = Link(Limits(message=100 * MIB, message_window=200 * MIB))
    link.here.request(CallHeader(ns="s", cmd="c"), encode_fields({"data": bytes(31 * MIB)}))
    link.pump()
    assert link.here.has_capacity(100 * MIB)


def test_a_size_may_be_written_as_a_float():
    link = Link(Limits(message=2e6, streams=1e3, connection_window=1e7))
    assert (
        link.there.peer.limits.announced()
        == Limits(message=2_000_000, streams=1_000, connection_window=10_000_000).announced()
    )


@pytest.mark.parametrize(
    ("given", "arrives"),
    [
        ((-1, "no space"), (-1, "no space")),
        (("failed", "no space"), (ResetCode.FAILED, "no space")),
        ((2, "cannot read caf\udce9.txt"), (2, "cannot read caf\\udce9.txt")),
    ],
)
def test_any_reset_of_a_program_reaches_the_peer(given, arrives):
    link = Link()
    [stream_id] = open_streams(link, 1)
    link.here.reset(stream_id, *given)
    assert link.pump()[1] == [ResetArrived(stream_id=stream_id, code=arrives[0], reason=arrives[1])]
