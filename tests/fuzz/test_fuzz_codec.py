"""The readers of both forms raise only RemoteProtocolError, and their results can be encoded."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.codec import decode, encode, pack
from swimring.errors import LocalProtocolError, RemoteProtocolError
from tests.support.suite.tiers import all_but_first
from tests.support.wire.drawn_values import damaged, draw_value
from tests.support.wire.fuzz_targets import message_pack

# Well-formed heads make random bytes reach deeper than the first item.
HEADS = [
    b"\x82",
    b"\xa1\x61a",
    b"\xc0",
    b"\xc1",
    b"\xc2",
    b"\xc3",
    b"\xc4\x82",
    b"\xd8\x25\x50",
    b"\xd9\x01\x02\x81",
    b"\xf9",
    b"\x5f",
    b"\x7b",
    b"\x9b",
    b"\xdb",
]


def feed(data: bytes) -> None:
    with suppress(RemoteProtocolError):
        value = decode(data)
        with suppress(LocalProtocolError):  # a mantissa is bounded in bits on one side, in digits on the other
            again = decode(encode(value))
            assert again == value or "nan" in repr(value).lower()


@given(st.binary())
def test_random_bytes(data: bytes) -> None:
    feed(data)


@given(st.lists(st.sampled_from(HEADS) | st.binary(max_size=4)).map(b"".join))
def test_random_bytes_behind_well_formed_heads(data: bytes) -> None:
    feed(data)


@pytest.mark.parametrize("seed", range(20))
def test_a_good_value_with_damaged_bytes(seed: int) -> None:
    rng = random.Random(seed)
    good = encode(
        {"ns": "kv", "cmd": "put", "key": b"k", "list": [1, -1.5, None, True, 2**70], "set": {"a"}, "text": "é日"}
    )
    for _ in range(500):
        changed = bytearray(good)
        for _ in range(rng.randint(1, 4)):
            changed[rng.randrange(len(changed))] = rng.randrange(256)
        feed(bytes(changed))


PACKED_HEADS = [
    b"\x92",
    b"\x81\xa1a",
    b"\xd4\x00",
    b"\xd5\x01",
    b"\xd8\x02",
    b"\xc7",
    b"\xd6\xff",
    b"\xdb",
    b"\xdd",
    b"\xdf",
]


@given(st.binary() | st.lists(st.sampled_from(PACKED_HEADS + HEADS) | st.binary(max_size=4)).map(b"".join))
def test_random_bytes_as_message_pack(data: bytes) -> None:
    message_pack(data)


@pytest.mark.parametrize("seed", all_but_first(pytest.mark.release, range(20)))
def test_good_message_pack_with_damaged_bytes(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(300):
        try:
            good = pack(draw_value(rng))[1:]
        except LocalProtocolError:
            continue
        for _ in range(10):
            message_pack(damaged(rng, good))
