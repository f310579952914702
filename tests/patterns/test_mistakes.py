"""A condition that cannot work for wire values is refused where it is declared, and the remedy works."""

import enum
import numbers
from collections.abc import Mapping, MutableSet, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import NewType, Protocol, runtime_checkable
from uuid import UUID

import pytest

from swimring import ConfigError, Request, Service
from swimring.service import Dispatcher


@dataclass
class Refund:
    cents: int


class Size(enum.StrEnum):
    SMALL = "small"


@runtime_checkable
class HasYear(Protocol):
    year: int


class AsyncCheck:
    async def __call__(self, value):
        return False


async def is_above(limit, value=0):
    return value > limit


async def handler(request: Request) -> None:
    pass


@pytest.mark.parametrize(
    ("condition", "text"),
    [
        (Refund, "a Refund does not match"),
        ({"last": Refund | None}, "a Refund does not match"),
        (Size, "Name one of its members"),
        (date, "a date does not match"),
        (timedelta, "a timedelta does not match"),
        (tuple, "a tuple does not match"),
        (set, "set misses typed calls"),
        (frozenset | str, "frozenset misses typed calls"),
        ({"tags": MutableSet}, "MutableSet misses typed calls"),
        (NewType("UserId", int), "counts as a predicate"),
        (is_above, "is async"),
        (partial(is_above, 3), "is async"),
        (AsyncCheck(), "is async"),
    ],
)
def test_a_mistaken_condition_is_refused(condition, text):
    with pytest.raises(ConfigError, match=text):
        Service("shop").on({"cmd": "pay", "value": condition})


@pytest.mark.parametrize(
    ("remedy", "hint", "value", "other"),
    [
        ({"cents": int}, Refund | int, Refund(5), 5),
        (Size.SMALL, Size | int, Size.SMALL, 5),
        (Size | str, Size | str | None, Size.SMALL, None),
        (set | list, set[str] | str, {"a"}, "a"),
        (int, int | str, 5, "bob"),
        (lambda value: value > 100, int, 101, 5),
    ],
)
def test_the_remedy_takes_the_typed_calls_that_the_mistake_meant(remedy, hint, value, other):
    app = Service("shop")

    async def pay(request: Request, value: hint) -> None: ...

    general, special = app.on("pay")(pay), app.on({"cmd": "pay", "value": remedy})(pay)
    assert [Dispatcher([app]).find(general.message((each,))) for each in (value, other)] == [special, general]


@pytest.mark.parametrize(
    "condition",
    [int | None, datetime, Decimal, UUID, set | list, Mapping, Sequence, numbers.Real, HasYear, Size.SMALL, len],
)
def test_a_condition_that_can_match_is_declared(condition):
    app = Service("shop")
    assert app.on({"cmd": "pay", "value": condition})(handler) in app.endpoints


@pytest.mark.parametrize(
    "pattern", [{"key": 7}, "key:7", {"key": int}, {"key": UUID}, {"key": None}, {"key": {"id": 7}}], ids=str
)
def test_a_key_that_is_no_text_is_refused(pattern):
    with pytest.raises(ConfigError, match="never matches, because the key of a message arrives as text"):
        Service("shop").on(pattern)


@pytest.mark.parametrize("key", ["7", b"7", int | str, Sequence, Size.SMALL, ..., str.isdigit])
def test_a_key_that_can_match_is_declared(key):
    app = Service("shop")
    assert app.on({"cmd": "pay", "key": key, "order": {"key": 7}})(handler) in app.endpoints


@pytest.mark.parametrize("keys", [int, is_above])
def test_the_pattern_of_owned_keys_is_checked_too_and_a_number_stands_for_its_text(keys):
    with pytest.raises(ConfigError, match="pattern"):
        Service("shop").own_keys(int, keys=keys, replicas=0)
    assert Service("shop").own_keys(int, keys=7, replicas=0).has(b"7")


def test_a_command_with_a_colon_is_refused_and_works_as_a_map():
    app = Service("shop")
    with pytest.raises(ConfigError, match=r"Write \{'cmd': 'user:delete'\}"):
        app.on("user:delete")
    endpoint = app.on({"cmd": "user:delete"})(handler)
    assert Dispatcher([app]).find({"ns": "shop", "cmd": "user:delete"}) is endpoint


@pytest.mark.parametrize(
    "pattern", ["cmd:greet", "cmd:greet,role:admin", "version:2", "order:...", "user:{role:admin}", {"user": "delete"}]
)
def test_other_patterns_with_a_colon_are_declared(pattern):
    app = Service("shop")
    assert app.on(pattern)(handler) in app.endpoints


@pytest.mark.parametrize(
    ("literal", "hint", "amount", "is_special"),
    [
        (0, float, 0.0, True),
        (0, Decimal, Decimal("0.00"), True),
        (9.99, Decimal, Decimal("9.99"), True),
        (9.99, Decimal, Decimal("9.990000000000000001"), False),
        (0.0, int, 0, True),
        (0, int, 0.0, False),
        (0, int, Decimal(0), False),
        (0, int | bool, False, False),
        ({"cents": 0}, dict[str, float], {"cents": 0.0}, True),
        ({"cents": 0}, Refund, {"cents": 0.0}, False),
    ],
)
def test_an_equal_number_matches_if_the_handler_takes_it(literal, hint, amount, is_special):
    app = Service("shop")

    @app.on({"cmd": "pay", "amount": literal})
    async def special(request: Request, amount: hint) -> None: ...

    @app.on("pay")
    async def general(request: Request, amount: object) -> None: ...

    found = Dispatcher([app]).match({"ns": "shop", "cmd": "pay", "amount": amount}).endpoint
    assert found is (special if is_special else general)
