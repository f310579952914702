"""The transition tables of calls and streams: every pair that is not in them is a protocol error."""

from __future__ import annotations

import itertools

import pytest

from swimring.codec import encode
from swimring.errors import LocalProtocolError, RemoteProtocolError
from swimring.mux import CallHeader, CallState, StreamState
from swimring.mux.call_states import CALL_TRANSITIONS, CallEvent
from swimring.mux.streams import STREAM_TRANSITIONS, StreamEvent
from tests.support.wire.session_link import BODY, Link, raw

ARRIVING = (StreamEvent.DATA, StreamEvent.DATA_END, StreamEvent.RESET)


def in_state(state: StreamState) -> tuple[Link, int]:
    link = Link()
    stream = link.ask(streams=("x",)) + 2
    link.pump()
    if state is StreamState.ENDED_HERE:
        link.here.finish(stream)
    elif state is StreamState.ENDED_THERE:
        link.there.finish(stream)
    elif state is StreamState.CLOSED:
        link.here.reset(stream, 0, "")
    link.pump()
    assert link.here.stream_state(stream) is state
    return link, stream


def take(link: Link, stream: int, step: StreamEvent) -> None:
    match step:
        case StreamEvent.SEND:
            link.here.send(stream, b"x")
        case StreamEvent.SEND_END:
            link.here.finish(stream)
        case StreamEvent.SEND_RESET:
            link.here.reset(stream, 0, "")
        case StreamEvent.DATA:
            link.here.receive(raw(0x18, stream, b"x"))
        case StreamEvent.DATA_END:
            link.here.receive(raw(0x18, stream, flags=1))
        case StreamEvent.RESET:
            link.here.receive(raw(0x19, stream, encode([0, ""])))


@pytest.mark.parametrize(("state", "step"), list(itertools.product(StreamState, StreamEvent)))
def test_a_stream_follows_its_transition_table(state: StreamState, step: StreamEvent) -> None:
    link, stream = in_state(state)
    after = STREAM_TRANSITIONS.get((state, step))
    if after is not None:
        take(link, stream, step)
        link.here.bytes_to_send()
        assert link.here.stream_state(stream) is after
    elif state is StreamState.CLOSED and (step in ARRIVING or step is StreamEvent.SEND_RESET):
        take(link, stream, step)  # late, or twice: dropped
        assert link.here.stream_state(stream) is StreamState.CLOSED
    else:
        with pytest.raises(RemoteProtocolError if step in ARRIVING else LocalProtocolError):
            take(link, stream, step)


FRAMES = {
    CallEvent.BODY: (0x13, 0),
    CallEvent.BODY_END: (0x13, 1),
    CallEvent.CANCEL: (0x14, 0),
    CallEvent.OFFER: (0x16, 0),
    CallEvent.REPLY: (0x11, 0),
    CallEvent.REPLY_END: (0x11, 1),
    CallEvent.DONE: (0x15, 0),
}


@pytest.mark.parametrize("step", CallEvent)
def test_an_incomplete_call_follows_the_transition_table(step: CallEvent) -> None:
    link = Link()
    message = CallHeader(ns="s", cmd="c").to_bytes() + BODY
    link.there.receive(raw(0x10, 1, message[:5]))
    kind, flags = FRAMES[step]
    body = encode(["enough"]) if step is CallEvent.CANCEL else message[5:]
    frame = raw(kind, 1, body, flags=flags)
    if step is CallEvent.OFFER:
        with pytest.raises(RemoteProtocolError):
            link.there.receive(frame)  # only the callee can offer
        return
    if step in (CallEvent.REPLY, CallEvent.REPLY_END, CallEvent.DONE):
        link.there.receive(frame)  # the caller of this call is the peer: dropped as late
        assert link.there.open_calls == 1
        return
    after = CALL_TRANSITIONS[CallState.REQUESTING, step]
    link.there.receive(frame)
    assert link.there.open_calls == (after is not CallState.ENDED)


@pytest.mark.parametrize("state", [CallState.RUNNING, CallState.OFFERED, CallState.REPLYING])
@pytest.mark.parametrize("step", CallEvent)
def test_a_call_without_an_answer_follows_the_transition_table(step: CallEvent, state: CallState) -> None:
    link = Link()
    call_id = link.ask()
    link.pump()
    if state is CallState.OFFERED:
        link.here.receive(raw(0x16, call_id, encode([2, ["x"]])))
    elif state is CallState.REPLYING:
        link.here.receive(raw(0x11, call_id, b"\x82\x01"))
    kind, flags = FRAMES[step]
    bodies = {CallEvent.CANCEL: encode(["enough"]), CallEvent.OFFER: encode([4, ["y"]])}
    frame = raw(kind, call_id, bodies.get(step, b"\x02"), flags=flags)
    after = CALL_TRANSITIONS.get((state, step))
    if step is CallEvent.CANCEL:
        link.here.receive(frame)  # only the caller can cancel: dropped
        assert link.here.open_calls == 1
    elif after is None or step is CallEvent.DONE:  # done is for casts and cancelled calls
        with pytest.raises(RemoteProtocolError):
            link.here.receive(frame)
    else:
        link.here.receive(frame)
        assert link.here.open_calls == (after is not CallState.ENDED)
