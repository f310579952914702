"""The functions of the fast path return what the general way returns, or leave the work to it."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.codec import pack, unpack
from swimring.identity import AttemptCallId, CallId, TwofoldCallId
from swimring.mux import CallHeader, call_header, decode_fields, encode_fields, fast_path, split_message
from swimring.mux.call_header import small_request, split_request
from swimring.mux.fast_path import read_replies, read_requests
from swimring.mux.frames import END, HEADER_SIZE, Kind, frame
from tests.support.suite.hypothesis_profiles import examples
from tests.support.wire.frame_strategies import frames

LIMIT = 2000
TRACE = f"00-{1:032x}-{2:016x}-00"
traces = st.sampled_from([None, None, TRACE, f"{TRACE} a=b", "é" * 55, "é" + "x" * 53])
words = st.sampled_from(["ns", "cmd", "key", "n", "größe", "", "x" * 300, "\ud800"]) | st.text(max_size=40)
numbers = st.integers(-(2**70), 2**70) | st.sampled_from([n + d for n in (24, 2**8, 2**16, 2**32) for d in (-1, 0)])
scalars = st.none() | st.booleans() | numbers | st.floats() | words | st.binary(max_size=300) | st.just("y" * 5000)
others = st.sampled_from([{"a"}, (1, "a"), object(), bytearray(b"x"), {b"x": 1}, {1: 2}, type("Text", (str,), {})("a")])
values = st.recursive(
    scalars | others | st.decimals() | st.uuids(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(words | st.binary(max_size=3), inner, max_size=4),
    max_leaves=8,
)
messages = st.builds(
    lambda routing, fields: {**routing, **fields},
    st.fixed_dictionaries({"ns": words, "cmd": words, "key": words | st.binary(max_size=9)}),
    st.dictionaries(words, values, max_size=4),
)
long_numbers = st.sampled_from([0, 1, 2**32, 2**63 - 1, 2**63])
once_ids = st.builds(
    CallId, caller=st.binary(min_size=8, max_size=8), number=long_numbers, lowest=long_numbers,
    age=st.sampled_from([None, None, 1.5]),
)  # fmt: skip


@pytest.mark.slow
@examples(150)
@given(messages | values)
def test_a_message_is_split_and_encoded_as_on_the_general_way(message) -> None:
    if (packed := fast_path.pack_message(message)) is not None:
        *routing, fields = split_message(message)
        assert packed == (*routing, encode_fields(fields))


@pytest.mark.slow
@examples(150)
@given(st.none() | st.just("k"), st.booleans(), st.sampled_from([0, 1, 255]), st.none() | once_ids)
def test_a_request_with_hops_or_an_id_has_the_bytes_of_its_header(key, idempotent, hops, once) -> None:
    options = {"idempotent": idempotent, "hops": hops, "once": once}
    expected = frame(Kind.REQUEST, END, 1, CallHeader("s", "c", key, **options).to_bytes() + b"\xa0")
    assert small_request(1, "s", "c", key, math.inf, b"\xa0", **options) == expected
    is_usual = once is None or (once.age is None and once.lowest <= once.number < 2**63)
    read = [found[4:9] for found in read_requests(expected, 0, LIMIT)]
    assert read == ([(key, math.inf, idempotent, hops, once)] if is_usual else [])


@pytest.mark.parametrize("seconds", [0.0, 0.0001, 0.0015, 1.1, 30.0, 4294967.293, 4294967.294, 4294967.295, math.inf])
def test_a_deadline_is_rounded_as_in_a_header(seconds: float) -> None:
    expected = frame(Kind.REQUEST, END, 1, CallHeader("s", "c", "k", remaining=seconds).to_bytes() + b"\xa0")
    assert small_request(1, "s", "c", "k", seconds, b"\xa0", idempotent=False) == expected


def encodable(value: object) -> bytes:
    try:
        return pack(value)
    except Exception:  # noqa: BLE001 - something else then, which is good to have among the others
        return b"\xa1\x61a\x01"


usual_replies = st.builds(
    lambda ident, value: frame(Kind.REPLY, END, ident, encodable(value)), st.integers(0, 9), values
)
headers = st.builds(
    CallHeader,
    ns=st.sampled_from(["s", "größe", ""]),
    cmd=st.sampled_from(["c", "x" * 40]),
    key=st.none() | st.sampled_from(["k", "schlüssel", b"k"]),
    remaining=st.sampled_from([math.inf, 0.0, 1.5]),
    idempotent=st.booleans(),
    hops=st.sampled_from([0, 0, 1, 255]),
    attempt=st.sampled_from([0, 0, 0, 1]),
    once=st.none() | once_ids,
    traceparent=traces,
)
usual_requests = st.builds(
    lambda ident, header, fields: frame(Kind.REQUEST, END, ident, header.to_bytes() + encodable(fields)),
    st.integers(0, 9),
    headers,
    st.dictionaries(words, values, max_size=4) | values,
)


def damaged(data: bytes, changes: list[tuple[int, int]]) -> bytes:
    result = bytearray(data)
    for place, byte in changes:
        if result:
            result[place % len(result)] = byte
    return bytes(result)


damage = st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 255)), max_size=3)


@pytest.mark.slow
@examples(150)
@given(st.lists(usual_requests | frames, max_size=4), damage)
def test_requests_are_read_as_on_the_general_way(sequence: list[bytes], changes: list[tuple[int, int]]) -> None:
    data = damaged(b"".join(sequence), changes)
    at = 0
    for _id, size, *found in read_requests(data, 0, LIMIT):
        at += HEADER_SIZE + size
        header, body = split_request(data[at - size : at])
        names = "ns", "cmd", "key", "remaining", "idempotent", "hops", "once", "traceparent"
        assert repr(found) == repr([*(getattr(header, name) for name in names), decode_fields(header, body)])


@pytest.mark.slow
@examples(150)
@given(st.lists(usual_replies | frames, max_size=4), damage)
def test_replies_are_read_as_on_the_general_way(sequence: list[bytes], changes: list[tuple[int, int]]) -> None:
    data = damaged(b"".join(sequence), changes)
    at = 0
    for _id, size, value in read_replies(data, 0, LIMIT):
        at += HEADER_SIZE + size
        assert repr(value) == repr(unpack(data[at - size : at]))


@pytest.mark.parametrize("idempotent", [False, True])
def test_an_idempotent_request_takes_the_fast_path_and_keeps_its_flag(idempotent: bool) -> None:
    header = CallHeader(ns="s", cmd="c", key="k", idempotent=idempotent).to_bytes()
    data = frame(Kind.REQUEST, END, 1, header + pack({"a": 1}))
    ((*_, flag, _, _, _, message),) = read_requests(data, 0, LIMIT)
    assert (flag, message) == (idempotent, {"ns": "s", "cmd": "c", "key": "k", "a": 1})


@pytest.mark.parametrize("trace", [TRACE, f"{TRACE} a=b"])
@pytest.mark.parametrize("once", [None, CallId(caller=b"a caller", number=1)])
@pytest.mark.parametrize("more", [{}, {"fence": 1}, {"turns": (1,)}, {"streams": ("a",)}])
def test_a_traced_request_takes_the_fast_path_unless_its_header_has_more(trace, once, more) -> None:
    data = frame(Kind.REQUEST, END, 1, CallHeader("s", "c", traceparent=trace, once=once, **more).to_bytes() + b"\xa0")
    assert [found[8:10] for found in read_requests(data, 0, LIMIT)] == ([] if more else [(once, trace)])


def test_only_whole_frames_are_read() -> None:
    fields = {"a": [1, -1, 2**40, 1.5, None, True, False], "b": {"c": "text", "ü": b"bytes"}}
    header = CallHeader(ns="s", cmd="c", key="k", remaining=2.5).to_bytes()
    requests = b"".join(frame(Kind.REQUEST, END, ident, header + pack(fields)) for ident in (1, 3))
    replies = b"".join(frame(Kind.REPLY, END, ident, pack(fields)) for ident in (1, 3))
    for end in range(len(requests) + 1):
        assert len(read_requests(requests[:end], 0, LIMIT)) == 2 * end // len(requests)
    for end in range(len(replies) + 1):
        assert len(read_replies(replies[:end], 0, LIMIT)) == 2 * end // len(replies)


@pytest.mark.parametrize("kind", [TwofoldCallId, AttemptCallId])
@pytest.mark.parametrize("age", [None, 1.5])
def test_a_small_request_carries_the_second_id(kind, age) -> None:
    once = kind(caller=b"by bytes", number=1, age=age, meaning=b"meaning!")
    sent = small_request(1, "s", "c", "k", math.inf, b"\xa0", idempotent=True, once=once)
    header = CallHeader("s", "c", "k", idempotent=True, once=once)
    assert sent == frame(Kind.REQUEST, END, 1, header.to_bytes() + b"\xa0")
    assert call_header._read_extension(header.extension())[4] == once
