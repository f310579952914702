"""Writes values of types behind generic aliases, and opens those on its input. It runs with any release.

Its input is JSON with the bytes of each cell, in hexadecimal. Its output has its own, and what both open as.
"""

import itertools
import json
import logging
import math
import sys
import warnings
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from pathlib import PurePosixPath
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BaseModel, Field, HttpUrl, SecretStr, create_model

from swimring.codec import RESULT, STORED, Form, compile_validator, decode, encode

DAY = date(2030, 3, 30)
LOCAL = datetime(2030, 3, 30, 9)
ZONED = LOCAL.replace(tzinfo=ZoneInfo("Europe/Rome"))


class Size(StrEnum):
    SMALL = "s"


@dataclass
class Visit:
    day: date
    guests: int = 1


@dataclass
class LongVisit(Visit):
    nights: int = 2


@dataclass
class Ticket:
    seat: str
    number: int = field(init=False, default=4)


@dataclass
class Show:
    begins: datetime


class Guest(BaseModel):
    name: str = Field(alias="Name")
    age: int | None = 30


class Member(BaseModel):
    name: str


class Chair(BaseModel):
    name: str
    since: int


class Closed(BaseModel, extra="forbid"):
    begins: datetime


class Extensible(BaseModel, extra="allow"):
    begins: datetime


class Slot(TypedDict):
    begins: datetime


class Holiday(TypedDict):
    day: date


class Stay(NamedTuple):
    nights: int
    day: date


class Envelope[T](BaseModel):
    content: T


# pydantic has also taken values of other types, such as text for a date.
VALUES = {
    int: [3],
    float: [2.5, 2, math.inf],
    str: ["s"],
    bytes: [b"s"],
    Decimal: [Decimal("2.50"), 2],
    UUID: [UUID(int=9), str(UUID(int=9))],
    date: [DAY, DAY.isoformat()],
    datetime: [ZONED, LOCAL],
    timedelta: [timedelta(hours=5)],
    Size: [Size.SMALL, "s"],
    Any: [[3]],
    HttpUrl: [HttpUrl("https://example.org/a")],
    SecretStr: [SecretStr("s")],
    PurePosixPath: [PurePosixPath("a/b")],
    tuple[int, str]: [(3, "s")],
    frozenset[int]: [frozenset({16, 3})],
    set[str]: [["s"]],
    deque[int]: [deque([3]), deque([3], maxlen=2)],
    dict[int, int]: [{3: 4}],
    Visit: [Visit(DAY), LongVisit(DAY), {"day": DAY}],
    Ticket: [Ticket("a")],
    Show: [Show(ZONED), Show(LOCAL)],
    Guest: [Guest(Name="ada"), Guest(Name="ada", age=None)],
    Member | Chair: [Chair(name="ada", since=3)],
    Closed: [Closed(begins=ZONED)],
    Extensible: [Extensible(begins=ZONED, hall=2)],
    Slot: [{"begins": ZONED}],
    Holiday: [{"day": DAY}],
    Stay: [Stay(2, DAY)],
}

type Itself[T] = T
type OrNone[T] = T | None
type OrStr[T] = T | str
type OrVisit[T] = T | Visit
type Validated[T] = Annotated[T, AfterValidator(lambda value: value)]
type Items[T] = list[T]
type Gaps[T] = Items[OrNone[T]]
type Twice[T] = tuple[T, T]
type Values[T] = dict[str, T]
type Keys[T] = dict[T, int]
type Nested[T] = list[Nested[T]] | T
type Wrapped[T] = Envelope[T]

ALIASES = {
    **dict.fromkeys([Itself, OrNone, OrStr, OrVisit, Validated], lambda value, hint: value),
    Items: lambda value, hint: [value],
    Gaps: lambda value, hint: [None, value],
    Twice: lambda value, hint: (value, value),
    Values: lambda value, hint: {"a": value},
    Keys: lambda value, hint: {value: 1},
    Nested: lambda value, hint: [[value]],
    Wrapped: lambda value, hint: Envelope[hint](content=value),
}
OWNERS = {
    "alone": None,
    "dataclass": lambda hint: make_dataclass("Owner", [("part", hint)]),
    "model": lambda hint: create_model("Owner", part=(hint, ...)),
}
FORMS = {"stored": STORED, "result": RESULT, "argument": Form()}


def cells(step):
    """Yield the name, the validator and the value of each cell that this release accepts, for each step-th type."""
    for alias, hint, place in [*itertools.product(ALIASES, VALUES, OWNERS)][::step]:
        for number, value in enumerate(VALUES[hint]):
            with suppress(Exception):
                kind, whole = alias[hint], ALIASES[alias](value, hint)
                if OWNERS[place]:
                    kind = OWNERS[place](kind)
                    whole = kind(part=whole)
                for use, form in FORMS.items():
                    with suppress(Exception):
                        yield f"{use} {alias}[{hint}] {place} {number}", compile_validator(kind, form=form), whole


def opened(validator, written):
    try:
        return repr(validator.load(decode(bytes.fromhex(written))))
    except Exception as error:  # noqa: BLE001 - it is an outcome
        return f"fails: {type(error).__name__}"


def main():
    logging.disable()
    warnings.simplefilter("ignore")
    given = json.load(sys.stdin)
    found = {"written": {}, "own": {}, "given": {}}
    for name, validator, value in cells(int(sys.argv[1])):
        with suppress(Exception):
            found["written"][name] = encode(validator.dump(value)).hex()
            found["own"][name] = opened(validator, found["written"][name])
        if name in given:
            found["given"][name] = opened(validator, given[name])
    json.dump(found, sys.stdout)


if __name__ == "__main__":
    main()
