"""Compares the codec in C with the one in Python, on values and damaged bytes that a seed draws."""

import enum
import math
import random
from collections import OrderedDict
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

from swimring.codec import _native as values_in_c
from swimring.codec import cbor
from swimring.identity import CallId
from swimring.mux import _native as frames_in_c
from swimring.mux import fast_path

RARE = [
    math.inf, math.nan, Decimal("NaN"), Decimal("-0.0"), 2**63, -(2**63), -(2**64), 2**5000, {"a"}, frozenset({1}),
    bytearray(b"x"), "\ud800", enum.StrEnum("Word", "a").a, enum.IntEnum("Number", "a").a, OrderedDict(a=1), {1: 2},
    object, [2**70] * 70,
]  # fmt: skip
TRACE = f"00-{1:032x}-{2:016x}-00"
TELLING_BYTES = b"\xc0\xc1\xc2\xc3\xc4\xd8\x81\x82\xa1\x1b\x3b\x7b\xf7\xf9\x000123456789+-:.,TZtz W"


def draw_time(rng):
    offset = timezone(timedelta(minutes=rng.randint(-1439, 1439)))
    zone = rng.choice([UTC, UTC, offset, offset, None, timezone(timedelta(seconds=1)), ZoneInfo("Europe/London")])
    since = timedelta(rng.randrange(3652059), rng.randrange(86400), rng.choice([0, rng.randrange(10**6)]))
    return datetime(1, 1, 1, tzinfo=zone) + since


def draw_value(rng, levels=3):
    number = rng.choice([1, -1]) * rng.getrandbits(rng.randrange(72))
    scalars = [
        lambda: rng.choice([None, True, False, number, number / 7, rng.randbytes(3), "größe", "x" * (number % 300)]),
        lambda: Decimal(f"{number}E{rng.choice([-2, rng.randint(-25, 3), rng.randint(-7000, 7000)])}"),
        lambda: UUID(int=rng.getrandbits(128)),
        lambda: draw_time(rng),
        lambda: rng.choice(RARE),
    ]
    if not levels or rng.random() < 0.5:
        return rng.choice(scalars)()
    items = [draw_value(rng, levels - 1) for _ in range(rng.randrange(4))]
    return rng.choice([items, tuple(items), dict(zip(["a", "b", b"a"], items, strict=False))])


def damaged(rng, data):
    for _ in range(rng.choice([1, 1, 3])):
        at = rng.randrange(len(data) + 1)
        new = rng.choice([b"", rng.randbytes(1), bytes([rng.choice(TELLING_BYTES)])])
        data = data[:at] + new + data[at + rng.choice([0, 1, 1, 1, len(data)]) :]
    return data


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:  # noqa: BLE001 - any difference counts
        return type(error), str(error)


def compare_codecs(seed):
    def compare(name, *arguments):
        modules = (values_in_c, cbor) if name in {"encode", "decode"} else (frames_in_c, fast_path)
        in_c, in_python = (outcome(getattr(module, name), *arguments) for module in modules)
        assert repr(in_c) == repr(in_python), f"seed {seed}, {name}{arguments}: {in_c} and {in_python}"
        return in_c

    rng = random.Random(seed)
    value = draw_value(rng)
    for _ in range(rng.choice([0, 0, 0, rng.randrange(12, 34)])):
        value = [value]
    # The value crosses the end of the buffer on the stack, of the first one on the heap, or of the largest one.
    padding = rng.choices([[4096], [4096, 3 * 4100], [2**20]], [400, 100, 1])[0]
    padded = [*("x" * size for size in padding[:-1]), "x" * (padding[-1] - rng.randrange(60)), value]
    compare("encode", padded)
    compare("pack_reply", 1, padded)
    compare("pack_message", {"ns": "s", "cmd": "c", "key": "k", "value": padded})
    raw = compare("encode", value)
    if type(raw) is not bytes:
        return
    extension = {
        "traceparent": rng.choice([None, TRACE, f"{TRACE} a=b"]),
        "once": rng.choice([None, CallId(caller=b"a caller", number=1)]),
    }
    request = frames_in_c.small_request(1, "s", "c", "k", 1.0, b"\xa1\x61v" + raw, idempotent=False, **extension)
    compare("decode", raw)
    for _ in range(10):
        compare("decode", damaged(rng, raw))
    for _ in range(3):
        compare("read_requests", damaged(rng, request), 0, 2**16)
        compare("read_replies", damaged(rng, frames_in_c.pack_reply(1, value)), 0, 2**16)
