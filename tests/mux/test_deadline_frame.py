"""The frame DEADLINE."""

import math

import pytest

from swimring.codec import encode
from swimring.errors import RemoteProtocolError
from swimring.mux import CallArrived, CallKind, encode_fields
from swimring.mux.events import DeadlineMoved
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
    link.here._move_deadline(call_id, sent)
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
    link.here._move_deadline(link.here.request(ASK, LARGE), 5)
    assert [type(event) for event in link.pump()[1]] == [CallArrived, DeadlineMoved]


def test_a_frame_that_a_cancellation_drops_returns_no_credit():
    def credit_after_cancelling(*, moves):
        here = Link().here
        call_id = here.request(ASK, LARGE)
        if moves:
            here._move_deadline(call_id, 5)
        here.cancel(call_id, range(0), "gone")
        return here._state.message_allowance.available

    assert credit_after_cancelling(moves=True) == credit_after_cancelling(moves=False)
