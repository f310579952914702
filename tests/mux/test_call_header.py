"""The routing header, at its edges."""

from __future__ import annotations

import math
import struct
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.codec import decode, encode
from swimring.errors import LocalProtocolError, RemoteProtocolError
from swimring.identity import AttemptCallId, CallId, FirstAttemptId, RenamedCallId, SentCallId, TwofoldCallId
from swimring.mux import CallHeader, header_allowance
from swimring.mux.call_header import encode_offer, split_request

PARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def test_a_trace_state_is_an_item_of_its_own_that_older_nodes_ignore() -> None:
    message = CallHeader(ns="s", cmd="c", traceparent=f"{PARENT} rojo=1").to_bytes()
    assert message.endswith(encode([[], PARENT, 0, "rojo=1"]))
    assert split_request(message)[0].traceparent == f"{PARENT} rojo=1"


@pytest.mark.parametrize("state", [5, None, "x" * 513, ["rojo=1"]])
def test_a_malformed_trace_state_is_ignored(state: object) -> None:
    extension = encode([[], PARENT, 0, state])
    message = bytes.fromhex("00 00 00 ffffffff 00 00 0000") + len(extension).to_bytes(2, "big") + extension
    assert split_request(message)[0].traceparent == PARENT


@pytest.mark.parametrize("remaining", [0.0, -1.0, -math.inf])
def test_an_expired_deadline_is_sent_as_zero(remaining: float) -> None:
    header, _body = split_request(CallHeader(cmd="c", remaining=remaining).to_bytes())
    assert header.remaining == 0


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("remaining", [math.inf, 0.0, -math.inf, 0.0001, 12.5, 1e12])
@pytest.mark.parametrize("key", [None, "", "k", "schlüssel", b"", b"\x00\xff"])
def test_a_header_keeps_its_key_its_flag_and_its_deadline(key, remaining, idempotent):
    header = CallHeader(ns="kv", cmd="größe", key=key, remaining=remaining, idempotent=idempotent)
    rounded = {-math.inf: 0.0, 0.0001: 0.001, 1e12: math.inf}.get(remaining, remaining)
    assert split_request(header.to_bytes() + b"body") == (replace(header, remaining=rounded), b"body")


@pytest.mark.parametrize(
    ("ns", "cmd", "key"),
    [("n" * 256, "", None), ("", "c" * 256, None), ("\ud800", "", None), ("", "", "\ud800"), ("", "", "k" * 1025)],
)
def test_a_header_checks_names_and_keys(ns: str, cmd: str, key: str | None) -> None:
    with pytest.raises(LocalProtocolError):
        CallHeader(ns, cmd, key).to_bytes()


TRACED = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"


@pytest.mark.parametrize("traceparent", [None, TRACED, f"{TRACED}-more", "", "x", "ü" * 55, "ü" * 27 + "x", "x" * 128])
def test_a_trace_alone_is_written_as_cbor_would_write_it(traceparent: str | None) -> None:
    header = CallHeader(ns="kv", cmd="put", key="k", traceparent=traceparent)
    assert header.extension() == (b"" if traceparent is None else encode([[], traceparent, 0]))
    assert split_request(header.to_bytes() + b"body") == (header, b"body")


@pytest.mark.parametrize("traceparent", [None, TRACED, f"{TRACED} rojo=1"])
def test_held_turns_follow_the_items_that_earlier_versions_read(traceparent: str | None) -> None:
    header = CallHeader(ns="kv", cmd="put", key="k", traceparent=traceparent, fence=3, turns=(1, 2**62))
    assert split_request(header.to_bytes() + b"body") == (header, b"body")
    parent, _, state = (traceparent or "").partition(" ")
    assert decode(header.extension()) == [[], parent or None, 3, state or None, [1, 2**62]]


@pytest.mark.parametrize("turns", [7, ["x"], [True], list(range(17))])
def test_malformed_turns_are_ignored(turns: object) -> None:
    extension = encode([[], None, 0, None, turns])
    message = bytes.fromhex("00 00 00 ffffffff 00 00 0000") + len(extension).to_bytes(2, "big") + extension
    assert split_request(message)[0].turns == ()


@pytest.mark.parametrize("turns", [(), (1, 2**62)])
@pytest.mark.parametrize("age", [None, 0.25])
def test_the_id_of_a_call_follows_the_items_that_earlier_versions_read(
    turns: tuple[int, ...], age: float | None
) -> None:
    once = CallId(caller=b"12345678", number=2**40, lowest=7, age=age)
    header = CallHeader(ns="kv", cmd="put", key="k", turns=turns, once=once)
    assert split_request(header.to_bytes() + b"body") == (header, b"body")
    wire = [b"12345678", 2**40, 7, None if age is None else 250]
    assert decode(header.extension()) == [[], None, 0, None, list(turns), wire]


@pytest.mark.parametrize(
    "once", [7, [], [b"1234567", 1, 1, None], [b"12345678", 1, 2, None], [b"12345678", 1, 1, -1], [b"12345678", 1, "x"]]
)
def test_a_malformed_id_of_a_call_is_refused(once: object) -> None:
    extension = encode([[], None, 0, None, [], once])
    message = bytes.fromhex("00 00 00 ffffffff 00 00 0000") + len(extension).to_bytes(2, "big") + extension
    with pytest.raises(RemoteProtocolError, match="id of a call"):
        split_request(message)


@pytest.mark.parametrize("traceparent", ["x" * 129, "\ud800"])
def test_a_header_checks_its_traceparent(traceparent: str) -> None:
    with pytest.raises(LocalProtocolError):
        CallHeader("kv", "put", "k", traceparent=traceparent).to_bytes()


def test_an_extension_similar_to_that_of_a_trace_is_refused() -> None:
    whole = CallHeader(ns="kv", cmd="put", key="k", traceparent=TRACED).to_bytes()
    at = whole.index(TRACED.encode())
    with pytest.raises(RemoteProtocolError):
        split_request(whole[:at] + b"\xff" + whole[at + 1 :])


MOST = [f"{number:011}" for number in range(1_024)]


@pytest.mark.parametrize("names", [MOST, [f"{n:032}" + "ü" * 16 for n in range(187)] + ["x" * 32]])
def test_the_maximum_number_of_streams_fits_the_smallest_frame(names: list[str]) -> None:
    header = CallHeader(ns="n" * 255, cmd="c", streams=tuple(names), traceparent="x" * 128, fence=2**63 - 1)
    assert split_request(header.to_bytes() + b"body") == (header, b"body")
    assert len(header.to_bytes()) <= header_allowance(len(names))
    assert len(encode_offer(2**56 - 1, names)) <= 16 * 1024


@pytest.mark.parametrize(
    "names", [[*MOST, "x"], [f"{n:064}" for n in range(188)], [f"{n:032}" + "ü" * 16 for n in range(188)]]
)
def test_more_streams_than_the_maximum_are_refused_by_both_sides(names: list[str]) -> None:
    with pytest.raises(LocalProtocolError, match="stream"):
        CallHeader(cmd="c", streams=tuple(names)).to_bytes()
    fits = CallHeader(cmd="c", streams=("x",)).to_bytes()
    extension = encode([names, None, 0])
    forged = fits[:11] + len(extension).to_bytes(2, "big") + b"c" + extension
    with pytest.raises(RemoteProtocolError, match=r"at most 1024 streams|at most 12,000 bytes"):
        split_request(forged)


def with_extension(items, *, flags=0):
    extension = encode(items)
    return struct.pack(">BBBIBBHH", flags, 0, 0, 1000, 0, 0, 0, len(extension)) + extension


LATER = st.lists(
    st.recursive(st.none() | st.integers(-9, 2**40) | st.binary() | st.text(), st.lists, max_leaves=4), max_size=3
)


@given(LATER, LATER, st.integers(0, 7))
@pytest.mark.slow
def test_a_header_that_is_changed_and_written_again_keeps_what_later_versions_have_added(items, of_id, flags):
    def message(parent, age):
        call_id = [b"c" * 8, 2, 1, age, False, b"m" * 8, b"p" * 8, False, True, b"s" * 8]
        call_id += [False, *of_id] if of_id else []
        return with_extension([[], parent, 0, None, [], call_id, *items], flags=flags << 5)

    header, _ = split_request(message(None, 1000))
    assert replace(header, traceparent=PARENT, once=replace(header.once, age=2)).to_bytes() == message(PARENT, 2000)


def test_a_header_that_would_outgrow_its_bound_is_not_written():
    header, _ = split_request(with_extension([[], None, 0, None, [], None, None, "x" * 15_980]))
    for larger in replace(header, traceparent=PARENT), CallHeader(input_note=b"x" * 16_000):
        with pytest.raises(LocalProtocolError, match="at most 16000"):
            larger.to_bytes()


def test_the_input_note_is_the_seventh_item():
    header = CallHeader(remaining=1, input_note=b"note")
    assert header.to_bytes() == with_extension([[], None, 0, None, [], None, b"note"])
    assert split_request(header.to_bytes())[0] == header


@pytest.mark.parametrize("kind", [CallId, TwofoldCallId, AttemptCallId, SentCallId, FirstAttemptId, RenamedCallId])
@pytest.mark.parametrize("age", [None, 1.5])
@pytest.mark.parametrize("traceparent", [None, TRACED, f"{TRACED} a=b"])
def test_each_kind_of_id_arrives_with_its_trace(kind, age, traceparent):
    second = {} if kind is CallId else {"meaning": b"meaning!", "place": b"a place!", "second_place": b"another!"}
    once = kind(caller=b"by bytes", number=2**63 - 1, lowest=2**32, age=age, **second)
    header = CallHeader("s", "c", "k", traceparent=traceparent, once=once)
    arrived, _ = split_request(header.to_bytes())
    assert (arrived, repr(arrived.once)) == (header, repr(once))


@pytest.mark.parametrize("later", [[], [False, "of a later version"]])
def test_an_id_that_travels_alone_has_the_bytes_of_any_extension_and_keeps_later_items(later):
    call_id = [b"c" * 8, 2**62, 0, None, False, b"", b"p" * 8, False, False, b"s" * 8, *later]
    message = with_extension([[], None, 0, None, [], call_id])
    header, _ = split_request(message)
    assert header.once == TwofoldCallId(caller=b"c" * 8, number=2**62, place=b"p" * 8, second_place=b"s" * 8)
    assert header.to_bytes() == message
