"""The frame DEADLINE."""

import math

import pytest

from swimring.codec import encode
from swimring.errors import RemoteProtocolError
from swimring.mux import CallArrived, CallKind, encode_fields
from swimring.mux.events import DeadlineMoved, DeadlinesAsked
from tests.support.wire.session_link import ASK, Link, raw

LARGE = encode_fields({"data": bytes(200_000)})


@pytest.mark.parametrize(
    ("sent", "body", "received"),
    [
        (1.5, "000005dc", 1.5),
        (0.0001, "00000001", 0.001),
        (math.inf, "ffffffff", math.inf),
        (1e9, "ffffffff", math.inf),
    ],
)
def test_the_frame_is_ignorable_and_has_the_milliseconds_rounded_up(sent, body, received):
    link = Link()
    call_id = link.ask(remaining=1)
    link.pump()
    link.here.move_deadline(call_id, sent)
    wire = link.here.bytes_to_send()
    assert wire == raw(0x17, call_id, bytes.fromhex(body), flags=0x80)
    events = [event for byte in wire for event in link.there.receive(bytes([byte]))]
    assert events == [DeadlineMoved(call_id=call_id, remaining=received)]


@pytest.mark.parametrize("size", [0, 3, 5])
def test_a_body_of_another_size_is_a_protocol_error(size):
    with pytest.raises(RemoteProtocolError, match="malformed deadline"):
        Link().there.receive(raw(0x17, 1, bytes(size), flags=0x80))


def test_the_frame_is_ignored_for_a_cast_and_after_the_answer():
    link = Link()
    answered, cast = link.ask(), link.ask(kind=CallKind.CAST)
    link.pump()
    link.there.reply(answered, encode(None))
    for call_id in (answered, cast):
        assert link.there.receive(raw(0x17, call_id, bytes(4), flags=0x80)) == []


def test_the_frame_does_not_overtake_the_parts_of_its_request():
    link = Link()
    link.here.move_deadline(link.here.request(ASK, LARGE), 5)
    assert [type(event) for event in link.pump()[1]] == [CallArrived, DeadlineMoved]


def test_a_frame_that_a_cancellation_drops_returns_no_credit():
    def credit_after_cancelling(*, moves):
        here = Link().here
        call_id = here.request(ASK, LARGE)
        if moves:
            here.move_deadline(call_id, 5)
        here.cancel(call_id, range(0), "gone")
        return here._state.message_allowance.available

    assert credit_after_cancelling(moves=True) == credit_after_cancelling(moves=False)


def test_the_question_after_a_stall_and_its_answer_have_a_flag():
    link = Link()
    call_id = link.ask(remaining=1)
    link.pump()
    link.there.ask_for_deadlines(b"12345678")
    question = link.there.bytes_to_send()
    assert question == raw(0x03, 0, b"12345678", flags=0x04)
    assert link.here.receive(question) == [DeadlinesAsked()]
    link.here.move_deadline(call_id, 0.001, is_answer=True)
    answer = link.here.bytes_to_send()
    assert answer == raw(0x04, 0, b"12345678") + raw(0x17, call_id, bytes.fromhex("00000001"), flags=0x84)
    assert link.there.receive(answer)[1] == DeadlineMoved(call_id=call_id, remaining=0.001, is_answer=True)


def test_a_peer_that_does_not_read_gets_the_deadlines_only_once():
    here, question = Link().here, raw(0x03, 0, bytes(8), flags=0x04)
    assert here.receive(raw(0x03, 0, bytes(8))) == []
    assert here.receive(question * 3) == [DeadlinesAsked()]
    here.bytes_to_send()
    assert here.receive(question) == [DeadlinesAsked()]
