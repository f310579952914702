"""Values and damaged bytes that a seed draws."""

import enum
import math
from collections import OrderedDict
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

RARE = [
    math.inf, math.nan, Decimal("NaN"), Decimal("-0.0"), 2**63, -(2**63), -(2**64), 2**5000, {"a"}, frozenset({1}),
    bytearray(b"x"), "\ud800", enum.StrEnum("Word", "a").a, enum.IntEnum("Number", "a").a, OrderedDict(a=1), {1: 2},
    object, [2**70] * 70, Decimal("0.00"), Decimal("1E-7"), bytes(3000), [[]] * 40, range(2), [{"b": {b"a"}}],
]  # fmt: skip
TELLING_BYTES = b"\xc1\xc4\xc7\xc9\xd4\xd8\xdb\xdd\xdf\x81\x91\xa1\xf7\xff\x00\x01\x02\x030123456789+-:.,TZEN _"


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
