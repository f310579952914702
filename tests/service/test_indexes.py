"""The entries of ``find_by`` sort as their values do, whatever the values are."""

import enum
import json
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import cached_property
from typing import Any, Literal, TypedDict
from uuid import UUID

import attrs
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import ConfigError
from swimring.identity import MAX_KEY_BYTES
from swimring.service.indexes import VIEW, Indexes


@dataclass
class Pair:
    first: Any = None
    second: Any = None


PAIRS = Indexes([("first", "second")], Pair, ..., setting="find_by")
(INDEX,) = PAIRS.fields
ZONES = st.integers(-12, 12).map(lambda hours: timezone(timedelta(hours=hours)))
KINDS = {
    "numbers": st.integers() | st.booleans() | st.decimals(allow_nan=False, allow_infinity=False),
    "floats": st.floats(allow_nan=False, allow_infinity=False),
    "texts": st.text(max_size=30) | st.text("a\0", max_size=4),
    "bytes": st.binary(max_size=4),
    "dates": st.dates(),
    "moments": st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES),
    "times": st.times(),
    "durations": st.timedeltas(),
    "ids": st.uuids(),
}


def entry(first, second=None, key=b"k"):
    return PAIRS.entries(Pair(first, second), key)[INDEX]


@pytest.mark.parametrize("kind", KINDS)
@given(data=st.data())
def test_entries_sort_by_their_fields_and_then_by_key(kind, data):
    values = data.draw(st.lists(KINDS[kind], min_size=1, max_size=3))
    rows = st.tuples(st.sampled_from(values), st.sampled_from(values), st.binary(max_size=2))
    one, other = data.draw(rows), data.draw(rows)
    assert (entry(*one) < entry(*other), entry(*one) == entry(*other)) == (one < other, one == other)
    _, span = PAIRS.plan({"first": one[0]}, order="second", start=one[1], stop=None, limit=1)
    assert (span.first <= entry(*other) < span.end) == (other[0] == one[0] and other[1] >= one[1])


def test_equal_numbers_of_any_type_have_one_entry_and_none_comes_first():
    assert entry(0.1) == entry(Decimal("0.10")) != entry("0.1")
    assert entry(1) == entry(1.0) == entry(first=True)
    assert entry(None) < entry(-(10**400)) < entry("")


def test_long_texts_differ_beyond_their_sorted_bytes_and_fit_a_b_tree_of_postgresql():
    assert entry("x" * 200 + "a") != entry("x" * 200 + "b")
    assert 2 * len(entry("\0" * 100_000, "\0" * 100_000, b"")) + MAX_KEY_BYTES < 2_704 - 300


@pytest.mark.parametrize("value", [float("nan"), Decimal("Infinity"), datetime(2030, 1, 1), [1], {"a"}])
def test_a_value_without_an_order_is_refused(value):
    with pytest.raises(ConfigError, match="find_by: first"):
        entry(value)


class Size(enum.Enum):
    SMALL = 0
    LARGE = 1


@dataclass
class Typed:
    code: str | None = None
    size: Size = Size.SMALL
    state: Literal["1", "2"] = "1"
    at: datetime | None = None
    day: date | None = None
    id: UUID | None = None

    @property
    def total(self) -> Decimal:
        return Decimal(0)

    @property
    def bare(self):
        return 0


@pytest.mark.parametrize(
    ("field", "text", "value"),
    [
        ("code", "10115", "10115"),
        ("code", "null", None),
        ("size", "0", Size.SMALL),
        ("size", "LARGE", Size.LARGE),
        ("state", "2", "2"),
        ("at", "2030-01-01T02:00+02:00", datetime(2030, 1, 1, tzinfo=UTC)),
        ("at", "2030-01-01", datetime(2030, 1, 1, tzinfo=UTC)),
        ("day", "2030-01-01", date(2030, 1, 1)),
        ("id", UUID(int=255).hex.upper(), UUID(int=255)),
        ("total", "9.90", Decimal("9.9")),
        ("bare", "5", 5),
        ("bare", "five", "five"),
    ],
)
def test_a_text_of_the_command_line_is_read_by_the_annotation_of_its_field(field, text, value):
    indexes, range_ = Indexes([field], Typed, ..., setting="find_by"), {"order": "", "start": None, "stop": None}
    assert indexes.plan_texts({field: text}, **range_) == indexes.plan({field: value}, **range_, limit=1)


class Model(pydantic.BaseModel):
    city: str

    @pydantic.computed_field
    @cached_property
    def length(self) -> int:
        return len(self.city)


@attrs.define
class Slotted:
    city: str

    @property
    def length(self):
        return len(self.city)


class Mapped(TypedDict):
    city: str
    length: int


@pytest.mark.parametrize("state", [Model(city="Oslo"), Slotted("Oslo"), Mapped(city="Oslo", length=4)], ids=str)
def test_the_fields_of_each_kind_of_class_are_indexed(state):
    indexes = Indexes(["city", "length"], Mapped if type(state) is dict else type(state), ..., setting="find_by")
    assert json.loads(indexes.entries(state, b"k")[VIEW]) == ["k", {"city": "Oslo", "length": 4}]
