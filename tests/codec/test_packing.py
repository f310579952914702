"""MessagePack and CBOR carry the same values, and refuse the same ones with the same words."""

from __future__ import annotations

import decimal
import random
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import Service
from swimring.codec import (
    as_cbor,
    decode,
    encode,
    encode_typed,
    fingerprint,
    fingerprint_typed,
    pack,
    pack_typed,
    packing,
    round_trip,
    unpack,
)
from swimring.errors import LocalProtocolError, RemoteProtocolError
from tests.support.suite.parameter_ids import parameter_id
from tests.support.wire.drawn_values import RARE, draw_value

from .test_cbor import nested, values

NOON = datetime(2026, 5, 4, 12, tzinfo=UTC)


def outcome(write, read, value):
    try:
        data = write(value)
    except LocalProtocolError as error:
        return str(error)
    return as_cbor(data), repr(read(data))


def assert_alike(value):
    assert outcome(pack, unpack, value) == outcome(pack_typed, unpack, value) == outcome(encode, decode, value)


@pytest.mark.parametrize(
    ("value", "data"),
    [
        ({"a": [1, None, b"b"]}, b"\xff\x81\xa1a\x93\x01\xc0\xc4\x01b"),
        (Decimal("-1.5"), b"\xff\xd6\x01-1.5"),
        (UUID(int=1), b"\xff\xd8\x02" + (1).to_bytes(16)),
        (NOON, b"\xff\xc7\x19\x032026-05-04T12:00:00+00:00"),
        (Decimal("1E+2"), b"\xff\xd6\x00\xc4\x82\x02\x01"),
        ([{b"a": 1}], b"\x81\xa1\x41a\x01"),
    ],
    ids=parameter_id,
)
def test_the_bytes_are_those_of_the_specification(value, data):
    assert pack(value) == pack_typed(value) == data
    assert unpack(data) == value


@pytest.mark.slow
@given(values)
def test_a_supported_value_arrives_alike(value):
    assert_alike(value)


def test_drawn_values_arrive_or_are_refused_alike():
    rng = random.Random(0)
    for value in *RARE, *(draw_value(rng) for _ in range(1000)):
        assert_alike(value)


@pytest.mark.parametrize("leaf", [1, [], {}, {"a"}, NOON, Decimal(1), Decimal(2**200), bytes(3000)], ids=parameter_id)
def test_the_limit_on_nesting_is_the_same(leaf):
    for levels in *range(26, 35), 254, 255, 256, 100_000:
        assert_alike(nested(leaf, levels))


def test_a_value_that_holds_itself_is_refused():
    cycle = []
    cycle.append({"again": (cycle,)})
    with pytest.raises(LocalProtocolError, match="nested deeper than 32"):
        pack(cycle)


@pytest.mark.parametrize("head", [b"\x91", b"\x81\xa1a", b"\xdc\x00\x01", b"\xdf\x00\x00\x00\x01\xa0"])
@pytest.mark.parametrize("leaf", [b"\x01", b"\xc5\x10\x00" + bytes(4096)], ids=["short", "long"])
def test_the_quick_form_has_29_levels(head, leaf):
    data = b"\xff" + head * 29 + leaf
    assert pack(unpack(data))[:1] == b"\xff"
    for levels in 30, 256, 100_000:
        with pytest.raises(RemoteProtocolError):
            unpack(b"\xff" + head * levels + leaf)


def extension(kind, data):
    return b"\xc7" + bytes([len(data), kind]) + data


@pytest.mark.parametrize(
    "data",
    [
        b"", b"\xc1", b"\xa1\xff", b"\x81\x01\x01", b"\x81\x90\x01", extension(4, b""), extension(255, bytes(4)),
        *(extension(0, data) for data in (b"", b"\x80", b"\xa0", b"\xf7", b"\x01\x01", encode({"a"}))),
        *(extension(1, text) for text in (b"", b"--", b"NaN", b"1E999999", b"1_0", b"1" * 41)),
        extension(2, bytes(15)), extension(3, b"2026-05-04T12:00:00"), extension(3, b"2026-05-04T12:00:00+00:00:01"),
    ],
    ids=parameter_id,
)  # fmt: skip
def test_malformed_bytes_are_refused_whatever_the_decimal_context(data):
    with decimal.localcontext(traps=[]), pytest.raises(RemoteProtocolError):
        unpack(b"\xff" + data)


@given(st.binary(min_size=1))
def test_trailing_and_missing_bytes_are_refused(rest):
    data = pack({"a": [rest, Decimal(1)]})
    for damaged in data + rest, data[: len(rest) % len(data)]:
        with pytest.raises(RemoteProtocolError):
            unpack(damaged)


FALSE_LENGTHS = """
import resource
from swimring.codec import unpack
from swimring.errors import RemoteProtocolError
held = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (held + 64 * 2**20,) * 2)
for head in (0xC6, 0xC9, 0xDB, 0xDD, 0xDF):
    for length in (2**19, 2**27, 2**32 - 1):
        for levels in (1, 1000):
            try:
                unpack(b"\\xff" + (bytes([head]) + length.to_bytes(4) + b"\\xa0") * levels + bytes(2**20))
            except RemoteProtocolError:
                print("refused")
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="address space is limited and measured the Linux way")
def test_false_lengths_fit_into_64_mebibytes_of_address_space():
    run = subprocess.run([sys.executable, "-c", FALSE_LENGTHS], capture_output=True, text=True, check=True)
    assert run.stdout.split() == ["refused"] * 30


@pytest.mark.parametrize("rows", [2, 200])
@pytest.mark.parametrize("copy", [round_trip, lambda value: unpack(pack(value))], ids=["round_trip", "pack"])
def test_a_part_that_another_thread_replaces_arrives_whole(copy, rows):
    class Interrupting(tzinfo):  # a thread can take over wherever Python code runs
        def utcoffset(self, _time):
            if shared["prices"] is not new:
                shared["prices"] = new
            return timedelta(0)

    def prices(price):
        return [[NOON.replace(tzinfo=Interrupting()), price, Decimal(price)] for _ in range(rows)]

    new = prices(2)
    shared = {"prices": prices(1)}
    assert copy(shared)["prices"] in ([[NOON, price, Decimal(price)]] * rows for price in (1, 2))


@pytest.mark.parametrize("key", [UUID(int=1), date(2026, 5, 4)], ids=parameter_id)
def test_a_key_that_cannot_be_stored_does_not_pass_for_its_text(key):
    with pytest.raises(LocalProtocolError, match="map keys"):
        fingerprint({key: 1})


@pytest.mark.parametrize("fingerprint", [fingerprint, fingerprint_typed])
def test_values_with_different_cbor_have_different_fingerprints(fingerprint):
    scalars = [None, 1, 1.0, True, "1", b"1", Decimal(1), Decimal("1.0"), NOON, 2**70, [], {}, set(), {"1"}, ["1"]]
    different = [*scalars, {"a": 1, "b": 1}, {"b": 1, "a": 1}, {b"a": 1}, *({"a": scalar} for scalar in scalars)]
    assert len({fingerprint(value) for value in different}) == len(different)


def test_the_quicker_ways_to_write_and_to_copy_agree_with_cbor():
    rng = random.Random(1)
    for value in (draw_value(rng) for _ in range(1000)):
        expected = outcome(encode, decode, value)
        if "map keys" not in expected:  # a typed value has none of another type
            assert outcome(encode_typed, decode, value) == expected
        if not isinstance(expected, str):
            assert repr(round_trip(value)) == expected[1]
    with pytest.raises(LocalProtocolError, match="nested deeper"):
        encode_typed(nested(1, 33))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "has_middleware", "typed"), [(Decimal, False, 2), (Decimal, True, 1), (Any, False, 0)]
)
async def test_only_values_that_the_program_cannot_reach_are_packed_in_one_pass(
    cluster, monkeypatch, hint, has_middleware, typed
):
    async def echo(request, prices):
        return prices

    async def pass_on(request, call_next):
        return await call_next(request)

    def pack_padded(value, default, options):
        hooks.append(default)
        return original(value, default, options)

    echo.__annotations__ = {"prices": list[hint], "return": list[hint]}
    app, prices, hooks, original = Service("s"), [Decimal("1.50")], [], packing._pack_padded
    endpoint = app.on("echo")(echo)
    (only,) = await cluster.start(1, app, middleware=[pass_on] * has_middleware)
    monkeypatch.setattr(packing, "_pack_padded", pack_padded)
    assert await only.node.call(endpoint, "k", prices) == prices
    assert hooks.count(packing._pack_scalar) == typed
