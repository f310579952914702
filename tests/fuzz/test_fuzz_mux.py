"""A session and the decoders of mux raise only RemoteProtocolError for any bytes of a peer."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swimring.codec import encode
from swimring.errors import CallError, HandlerFailed, RemoteProtocolError
from swimring.identity import NodeId
from swimring.mux import CallHeader, Hello, Limits, Phase, Session, decode_failure, decode_fields
from swimring.mux.call_header import split_batch, split_request
from swimring.mux.handshake import cluster_digest
from swimring.service import BUILT_IN, UNDECLARED
from tests.support.suite.hypothesis_profiles import examples
from tests.support.wire.frame_strategies import bodies, frames, values

pytestmark = pytest.mark.slow

LIMITS = Limits(streams=50)
HELLO = Hello(node=NodeId("b", 1), cluster=cluster_digest("test"), limits=LIMITS).to_bytes()
GREETING = b"\xf1" + len(HELLO).to_bytes(3, "big") + bytes([1, 0]) + bytes(7) + HELLO


def session(*, dialled: bool = False) -> Session:
    return Session(me=NodeId("a", 1), cluster="test", limits=LIMITS, dialled=dialled)


@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=300), st.booleans())
def test_random_bytes(data: bytes, dialled: bool) -> None:
    with suppress(RemoteProtocolError):
        stranger = session(dialled=dialled)
        stranger.receive(data)
        stranger.receive_eof()


@examples(200)
@given(st.lists(frames, max_size=12), st.integers(1, 2000))
def test_frames_that_look_right(sequence: list[bytes], piece: int) -> None:
    victim = session()
    victim.receive(GREETING)
    for number in range(3):
        victim.request(CallHeader(cmd="c", streams=("x",) * (number % 2)), b"\xa0")
    victim.bytes_to_send()
    data = b"".join(sequence)
    try:
        for start in range(0, len(data), piece):
            victim.receive(data[start : start + piece])
        victim.bytes_to_send()
        victim.receive_eof()
    except RemoteProtocolError:
        assert victim.phase is Phase.CLOSED


@settings(max_examples=200, deadline=None)
@given(bodies)
def test_the_decoders(data: bytes) -> None:
    for decoder in (
        Hello.from_bytes,
        split_request,
        split_batch,
        lambda body: decode_fields(CallHeader(cmd="c"), body),
    ):
        with suppress(RemoteProtocolError):
            decoder(data)
    with suppress(RemoteProtocolError):
        assert isinstance(decode_failure(data), CallError)


texts = st.sampled_from(["", "ValueError", "x" * 200])
arguments = bodies | st.lists(values, max_size=3).map(encode)
declared = st.tuples(st.sampled_from(["ValueError", "KeyError", "TimeoutError", "ExceptionGroup", "eval"]), arguments)
trees = st.recursive(
    st.none() | values,
    lambda inner: st.tuples(
        texts, texts, texts, inner, st.lists(inner, max_size=3), declared.map(list) | values, values, values
    ).map(list),
    max_leaves=30,
)


@settings(max_examples=150, deadline=None)
@given(trees)
def test_failure_trees_create_declared_errors_only(tree: object) -> None:
    with suppress(RemoteProtocolError):
        failed = decode_failure(encode([13, "", True, None, tree]))
        assert isinstance(failed, HandlerFailed)
        made = UNDECLARED.rebuild(failed)
        assert type(made) in (*BUILT_IN, HandlerFailed, ExceptionGroup)
        assert made is failed or made.__cause__ is failed
        assert len(list(failed.walk())) <= 64
