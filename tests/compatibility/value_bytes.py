"""A program that every release runs: it prints the bytes of some values, and writes again the states on its stdin."""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import pydantic

from swimring.codec import compile_validator, encode
from swimring.recipes import Sets
from swimring.service import StateForm

NINE = datetime(2026, 3, 28, 9, tzinfo=ZoneInfo("Europe/Paris"))


class Point(NamedTuple):
    x: float
    at: datetime


@dataclass(frozen=True)
class Seat:
    row: int
    since: datetime
    label: str = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "label", f"row {self.row}")


@pydantic.dataclasses.dataclass(frozen=True)
class Price:
    amount: Decimal = Decimal(0)
    tax: int = pydantic.Field(0, ge=0)


@dataclass
class Show:
    seats: list[Seat]
    points: tuple[Point, ...]
    price: Price | None
    ratio: float
    tags: frozenset[int]
    notes: dict[str, Any]
    left: Annotated[int, pydantic.Field(ge=0)] = 1
    counts: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    sold: int = field(default=0, init=False)


SHOW = Show((Seat(1, NINE),), (Point(3, NINE),), Price(Decimal("1.50")), 3, frozenset({3, 1}), {"a": [NINE, None]})
MEMBERS = [(Seat, Seat(1, NINE)), (Price, Price()), (tuple[Seat, Point], (Seat(2, NINE), Point(1.5, NINE)))]
FORM = StateForm(Show, setting="show")


def report(states):
    SHOW.sold = 7
    return {
        "argument": encode(compile_validator(Show).dump(SHOW)).hex(),
        "members": [Sets("sets", kind, replicas=1)._members.dump(member).hex() for kind, member in MEMBERS],
        "state": FORM.dump(SHOW).hex(),
        "written again": [FORM.dump(*FORM.restore(bytes.fromhex(state))).hex() for state in states],
    }


if __name__ == "__main__":
    sys.stdout.write(json.dumps(report(json.load(sys.stdin))))
