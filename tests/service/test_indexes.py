"""The entries of ``find_by`` sort as their values do, whatever the values are."""

import enum
import json
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cached_property, partial
from typing import Annotated, Any, Final, Generic, Literal, NewType, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import ConfigError, Service, upgrade
from swimring.codec import decode, encode
from swimring.identity import MAX_KEY_BYTES
from swimring.service.keys.queries import VIEW, Indexes
from swimring.service.keys.state_form import StateForm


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


@pytest.mark.slow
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


Zip, User = NewType("Zip", str), NewType("User", int)
Level = enum.IntEnum("Level", {"LOW": 0, "HIGH": 1})
Color = enum.StrEnum("Color", ["red", "blue"])
DAY, MIDNIGHT = date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC)
REFUSED = object()


def plan(hint, place, value, *, as_text=False):
    """Return the range for ``value`` as the ``where`` or the ``start`` of a field with the annotation ``hint``."""
    indexes = Indexes(["field"], make_dataclass("State", [("field", hint)]), ..., setting="find_by")
    where, start = ({"field": value}, None) if place == "where" else ({}, value)
    options = {"order": "" if where else "field", "start": start, "stop": None}
    return indexes.plan_texts(where, **options) if as_text else indexes.plan(where, **options, limit=1)


@pytest.mark.parametrize(
    ("hint", "place", "given", "meant"),
    [
        (int, "where", "42", 42),
        (User | None, "where", "42", 42),
        (Annotated[int, pydantic.Field(gt=100)], "start", "2.5", 2.5),
        (Final[int], "where", "42", 42),
        (Final[Annotated[User, "a note"]], "where", "forty", REFUSED),
        (Decimal, "start", "9.90", Decimal("9.9")),
        (bool, "where", "true", True),
        (bool, "where", 1, True),
        (timedelta, "start", 60, timedelta(minutes=1)),
        (Level, "where", "LOW", 0),
        (Level, "start", "7", 7),
        (Color, "start", "c", "c"),
        (int | str, "where", "42", "42"),
        (int, "where", None, None),
        (date, "where", "20300102", DAY),
        (date, "start", MIDNIGHT, DAY),
        (date, "start", "2030-01-02T00:00", DAY),
        (date, "where", MIDNIGHT.replace(tzinfo=timezone(timedelta(hours=9))), DAY),
        (date, "start", MIDNIGHT - timedelta(seconds=1), DAY),
        (date, "start", "2030-01", "2030-01"),
        (datetime, "where", DAY, MIDNIGHT),
        (pydantic.AwareDatetime, "start", "2030-01-02T02:00+02:00", MIDNIGHT),
        (datetime, "where", "2030-01-02 00:00", MIDNIGHT),
        (time, "where", "09:30", time(9, 30)),
        (UUID, "where", UUID(int=255).hex.upper(), UUID(int=255)),
        (UUID, "start", "8f", "8f"),
        (str, "where", UUID(int=255), UUID(int=255)),
        (str, "start", DAY, DAY),
        (Any, "where", "42", "42"),
        (Sequence[str], "where", "42", "42"),
        (int, "where", "forty", REFUSED),
        (int, "start", DAY, REFUSED),
        (Zip, "where", 8001, REFUSED),
        (Literal["1", "2"], "where", 1, REFUSED),
        (bytes, "where", "ab", REFUSED),
        (str, "where", b"ab", REFUSED),
        (date, "where", MIDNIGHT + timedelta(hours=1), REFUSED),
        (date, "where", "2030-01", REFUSED),
        (datetime, "start", 1_893_456_000, REFUSED),
        (str, "start", "x" * 128, "x" * 128),
        (str, "where", "x" * 129, "x" * 129),
        (str, "start", "ä" * 65, REFUSED),
        (bytes, "start", b"x" * 129, REFUSED),
    ],
    ids=lambda value: repr(value)[:20] if type(value) is not object else "refused",
)
def test_a_value_of_a_search_is_converted_exactly_or_refused(hint, place, given, meant):
    if meant is REFUSED:
        with pytest.raises(ConfigError, match=r"a value of the type|at most 128 bytes"):
            plan(hint, place, given)
    else:
        assert plan(hint, place, given) == plan(Any, place, meant)


T = TypeVar("T")


class GenericModel(pydantic.BaseModel, Generic[T]):
    field: T | None


class UserModel(GenericModel[int]):
    pass


@dataclass
class GenericRow(Generic[T]):
    field: T


@pytest.mark.parametrize("kind", [GenericModel[int], UserModel, GenericRow[int]], ids=str)
def test_the_field_of_a_generic_class_has_the_type_of_its_argument(kind):
    indexes = Indexes(["field"], kind, ..., setting="find_by")
    search = partial(indexes.plan, order="", start=None, stop=None, limit=1)
    assert search({"field": "42"}) == search({"field": 42})
    with pytest.raises(ConfigError, match="a value of the type int"):
        search({"field": "forty"})


@pytest.mark.parametrize(
    ("hint", "text", "meant"),
    [(Zip, "8001", "8001"), (int | str, "A7", "A7"), (int | str, "7", 7), (int | str, '"7"', "7"), (str, '"7"', '"7"'),
     (Level, "0", 0), (str, "null", "null"), (Any, "null", None), (bytes, "ff", b"\xff"),
     (pydantic.EmailStr, "1", "1")],
)  # fmt: skip
def test_an_argument_of_a_command_is_read_as_the_first_type_that_takes_it(hint, text, meant):
    assert plan(hint, "where", text, as_text=True) == plan(Any, "where", meant)


@pytest.mark.slow
@given(bound=st.text("ab", min_size=127, max_size=128), rest=st.text("ab", max_size=3))
def test_the_longest_bound_is_exact_for_longer_values(bound, rest):
    _, span = PAIRS.plan({}, order="first", start=bound, stop=None, limit=1)
    for value in (bound + rest, bound[:-1] + rest):
        assert (span.first <= entry(value)) == (bound <= value)


@pytest.mark.parametrize("hint", [list[str], set[int] | None, Pair])
def test_a_type_that_can_never_be_indexed_is_refused_and_a_property_of_it_can_be(hint):
    kind = make_dataclass("State", [("tags", hint)], namespace={"is_tagged": property(lambda self: bool(self.tags))})
    with pytest.raises(ConfigError, match=r"tags of type .* a field or a property"):
        Indexes(["tags"], kind, ..., setting="find_by")
    indexes = Indexes(["is_tagged"], kind, ..., setting="find_by")
    index, span = indexes.plan({"is_tagged": True}, order="", start=None, stop=None, limit=1)
    assert span.first <= indexes.entries(kind(["tea"]), b"k")[index] < span.end


@pytest.mark.parametrize("hint", [list[str] | str, Any, Color])
def test_a_type_with_values_that_can_be_indexed_is_declared(hint):
    assert Indexes(["tags"], make_dataclass("State", [("tags", hint)]), ..., setting="find_by").fields


def test_a_text_for_an_enum_of_texts_is_the_name_or_the_value_of_a_member():
    status = enum.Enum("Status", {"OPEN": "open"})
    indexes = Indexes(["status"], make_dataclass("Ticket", [("status", status)]), ..., setting="find_by")

    def plan(value):
        return indexes.plan({"status": value}, order="", start=None, stop=None, limit=1)

    assert plan("OPEN") == plan("open") == plan(status.OPEN)
    with pytest.raises(ConfigError, match="Status"):
        plan("opened")


def test_a_text_for_an_open_enum_finds_a_member_that_the_class_does_not_list():
    class Status(enum.Enum):
        OPEN = "open"

        @classmethod
        def _missing_(cls, value):
            member = object.__new__(cls)
            member._name_ = member._value_ = value
            return member

    kind = make_dataclass("Ticket", [("status", Status)])
    indexes = Indexes(["status"], kind, ..., setting="find_by")
    index, span = indexes.plan({"status": "parked"}, order="", start=None, stop=None, limit=1)
    assert span.first <= indexes.entries(kind(Status("parked")), b"k")[index] < span.end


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


def test_the_name_of_an_index_is_that_of_release_0_4_until_an_upgrade_may_change_its_values():
    def name(*keeps):
        kind = make_dataclass("State", [("city", str)])
        for version, keeps_indexes in enumerate(keeps, 2):
            upgrade(version, dict, keeps_indexes=keeps_indexes)(kind)
        return [*Indexes(["city"], kind, ..., setting="find_by").fields]

    assert [name(), name(False)] == [["d6e5b3c8c535c5dc"], ["311ddcd539a90631"]]
    assert (name(True), name(False, True), name(True, False)) == (name(), name(False), name(False, False))


@pytest.mark.parametrize(
    ("outer", "inner", "changed"),
    [
        (lambda old: old | {"note": [old["note"]]}, lambda old: {"city": old["city"], "road": old["street"]}, None),
        (lambda old: old | {"note": [], "cents": 100 * old["cents"]}, dict, "cents"),
        (lambda old: old | {"note": [], "cents": float(old["cents"])}, dict, None),
        (lambda old: old | {"note": []}, lambda old: old | {"city": "Oslo"}, "city"),
        (lambda old: {"address": old["address"]}, dict, "cents"),
    ],
)
def test_the_claim_that_an_upgrade_keeps_the_indexes_is_tried_on_a_stored_state(outer, inner, changed):
    @upgrade(2, inner, keeps_indexes=True)
    class Address(pydantic.BaseModel):
        city: str
        road: str = ""

    @upgrade(2, outer, keeps_indexes=True)
    @attrs.define
    class Invoice:
        address: Address
        cents: float = 0
        note: list[str] = attrs.Factory(list)

        @property
        def city(self):
            return self.address.city

    stored = encode({"address": {"city": "Kristiania", "street": "Storgata"}, "cents": 5, "note": "late"})
    indexes, form = Indexes(["cents", "city"], Invoice, ..., setting="find_by"), StateForm(Invoice, setting="state")
    problems, warnings = indexes.check_upgrades(lambda: form.load(stored))
    assert ([f"its change of {changed} " in one for one in problems], warnings) == ([True] * bool(changed), [])


class Shade(enum.Enum):
    DARK = 1


def indexed_part(kind, state, name):
    """Return the part of a state that a save indexes, after checking that it gives the entries of the whole."""
    owned = Service("halls").own_keys(kind, durable=True, auto_create=False, find_by=[name])
    raw, _, part, *_ = owned.form.check(state, ())
    if part:
        assert owned.indexes.entries(decode(part), b"key") == owned.indexes.entries(owned.form.load(raw), b"key")
    return part


@pytest.mark.parametrize("is_model", [False, True])
@pytest.mark.parametrize(
    ("hint", "value", "has_part"),
    [
        (str | None, None, True),
        (float, 3, True),
        (int | bool, True, True),
        (Decimal, Decimal("-0.00"), True),
        (Shade, Shade.DARK, True),
        (date, date(2026, 3, 2), True),
        (datetime, datetime(2026, 7, 1, tzinfo=ZoneInfo("Asia/Tokyo")), True),
        (UUID, UUID(int=5), True),
        (Any, b"bytes", True),
        (time, time(9), False),
        (timedelta, timedelta(1), False),
    ],
)
def test_the_indexed_fields_alone_give_the_entries_of_the_whole_state(hint, value, has_part, is_model):
    kind = pydantic.create_model("Hall", value=(hint, ...)) if is_model else make_dataclass("Hall", [("value", hint)])
    assert bool(indexed_part(kind, kind(value=value), "value")) == has_part


def test_a_constructor_needs_no_load_for_an_index_but_a_property_does():
    @dataclass
    class Hall:
        seats: list[int]
        free: int = 0

        def __post_init__(self):
            self.free = len(self.seats)

        @property
        def size(self):
            return len(self.seats)

    hall = Hall([1, 2])
    hall.seats.pop()
    assert decode(indexed_part(Hall, hall, "free")) == {"free": 2}
    assert not indexed_part(Hall, hall, "size")
