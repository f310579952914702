"""BATCH frames: their bytes, their ids and credit, and what a receiver refuses."""

from dataclasses import replace

import pytest

from swimring.codec import encode
from swimring.errors import RemoteProtocolError
from swimring.identity import CallId
from swimring.mux import CallHeader, CallKind, FastCall, GoAwayCode, Limits, Phase, join_batch
from tests.support.wire.session_link import ASK, BODY, Link, raw

ONCE = CallId(caller=b"12345678", number=5, lowest=4)
ENTRY = ["k", BODY, None]


def send(link, keys, body=BODY):
    calls = [FastCall() for _ in keys]
    return calls if link.here.send_batch(calls, join_batch(ASK, [(key, body, None) for key in keys])) else None


def test_the_bytes_are_as_specified():
    header = "00 00 00 ffffffff 01 01 0000 0000 73 63"
    entries = f"ff 92 93 a161 c401a0 c0 93 c40162 c401a0 94 c408{b'12345678'.hex()} 05 04 c0"
    assert join_batch(ASK, [("a", b"\xa0", None), (b"b", b"\xa0", ONCE)]) == bytes.fromhex(header + entries)


def test_each_call_has_its_header_its_id_and_its_answer():
    link = Link()
    shared = replace(ASK, remaining=2, idempotent=True, turns=(9,), traceparent="t", input_note=b"\xa0")
    calls = [FastCall(), FastCall()]
    assert link.here.send_batch(calls, join_batch(shared, [("a", BODY, None), (b"b", b"\xa0", ONCE)]))
    assert [(event.call_id, event.header, event.body) for event in link.pump()[1]] == [
        (1, replace(shared, key="a"), BODY),
        (3, replace(shared, key=b"b", once=ONCE), b"\xa0"),
    ]
    for call in reversed(calls):
        link.there.reply(call.call_id, encode(call.call_id))
        assert (link.pump()[0], call.value) == ([call], call.call_id)
    assert (link.idle, link.ask()) == (True, 5)


def test_a_batch_needs_slots_and_credit_which_return():
    link = Link(Limits(message=16384, message_window=32768, streams=6))
    assert send(link, "abcdefg") is None
    assert send(link, "ab", bytes(9000)) is None
    for _ in range(9):
        first, second = send(link, "ab", bytes(7000)), send(link, "cd", bytes(7000))
        assert send(link, "ef", bytes(7000)) is None
        link.pump()
        for call in *first, *second:
            link.there.reply(call.call_id, b"\xf6")
        link.pump()
        assert link.idle


def test_a_batch_that_crosses_a_goaway_is_refused_whole():
    link = Link()
    send(link, "abc")
    link.there.go_away(GoAwayCode.DRAINING, "leaving")
    at_here, at_there = link.pump()
    assert (at_here[0].refused, at_there, link.idle) == ((1, 3, 5), [], True)
    assert send(link, "ab") is None


@pytest.mark.parametrize(
    ("first_id", "header", "entries"),
    [
        *((1, ASK, entries) for entries in ([], {}, None, [ENTRY] * 7, [ENTRY[:2]], ["abc"], [ENTRY, 5])),
        *((1, ASK, [[key, BODY, None]]) for key in (None, 5, "ä" * 513, bytes(1025))),
        (1, ASK, [["k", "fields", None]]),
        (1, ASK, [["k", BODY, [b"short", 1, 1, None]]]),
        (1, CallHeader(kind=CallKind.CAST), [ENTRY]),
        (1, CallHeader(forward=True), [ENTRY]),
        (1, CallHeader(streams=("x",)), [ENTRY]),
        (2, ASK, [ENTRY]),
        (2**56 - 1, ASK, [ENTRY, ENTRY]),
    ],
)
def test_a_malformed_batch_ends_the_connection(first_id, header, entries):
    link = Link(Limits(streams=6))
    with pytest.raises(RemoteProtocolError):
        link.there.receive(raw(0x1A, first_id, header.to_bytes() + encode(entries), flags=1))
    assert link.there.phase is Phase.CLOSED
