"""A condition that cannot work for wire values is logged where it is declared, and matches as any other."""

import enum
import numbers
import warnings
from collections.abc import Mapping, MutableSet, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import NewType, Protocol, runtime_checkable
from uuid import UUID

import pytest

from swimring import Request, Service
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
def test_a_mistaken_condition_is_logged_once(condition, text, caplog):
    Service("shop").on({"cmd": "pay", "value": condition})(handler)
    (record,) = caplog.records
    assert (record.event, record.levelname) == ("pattern.mistaken", "WARNING")
    assert text in record.message


@pytest.mark.parametrize(
    "condition",
    [int | None, datetime, Decimal, UUID, set | list, Mapping, Sequence, numbers.Real, HasYear, Size.SMALL, len],
)
def test_a_condition_that_can_match_is_not_logged(condition, caplog):
    Service("shop").on({"cmd": "pay", "value": condition})(handler)
    assert caplog.records == []


@pytest.mark.parametrize(
    "pattern", [{"key": 7}, "key:7", {"key": int}, {"key": UUID}, {"key": None}, {"key": {"id": 7}}], ids=str
)
def test_a_key_that_is_no_text_is_logged(pattern, caplog):
    Service("shop").on(pattern)(handler)
    (record,) = caplog.records
    assert record.event == "pattern.mistaken"
    assert "never matches, because the key of a message arrives as text" in record.message


@pytest.mark.parametrize("key", ["7", b"7", int | str, Sequence, Size.SMALL, ..., str.isdigit])
def test_a_key_that_can_match_is_not_logged(key, caplog):
    Service("shop").on({"cmd": "pay", "key": key, "order": {"key": 7}})(handler)
    assert caplog.records == []


def test_of_owned_keys_a_number_stands_for_its_text_and_its_class_is_logged(caplog):
    Service("shop").own_keys(int, keys=7, replicas=0)
    assert caplog.records == []
    Service("shop").own_keys(int, keys=int, replicas=0)
    assert [record.event for record in caplog.records] == ["pattern.mistaken"]


def test_the_pattern_of_keys_is_checked_too(caplog):
    Service("shop").own_keys(int, keys=is_above, replicas=0)
    assert [record.event for record in caplog.records] == ["pattern.mistaken"]


def test_an_open_enum_is_declared_and_matches_where_warnings_are_errors():
    app = Service("shop")
    with warnings.catch_warnings(action="error"):
        endpoint = app.on({"cmd": "pour", "size": Size | str})(handler)
    assert Dispatcher([app]).find({"ns": "shop", "cmd": "pour", "size": "small"}) is endpoint


@pytest.mark.parametrize(
    ("pattern", "is_logged"),
    [
        ("user:delete", True),
        *(
            (text, False)
            for text in ("cmd:greet", "cmd:greet,role:admin", "version:2", "order:...", "user:{role:admin}")
        ),
        ({"cmd": "user:delete"}, False),
        ({"user": "delete"}, False),
    ],
)
def test_a_command_with_a_colon_is_logged(pattern, is_logged, caplog):
    Service("shop").on(pattern)(handler)
    assert [record.event for record in caplog.records] == ["pattern.mistaken"] * is_logged
