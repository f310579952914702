"""A first state counts as constant only if a key that was closed would surely get it again."""

import random
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from typing import Annotated
from uuid import UUID, uuid4

import attrs
import pydantic
import pytest

from swimring import Service
from swimring.recipes import KeyValue

COIN = random.Random(0)
SETTINGS = {"limit": 3}


def with_factory(kind, factory):
    return make_dataclass("State", [("value", kind, field(default_factory=factory))])


Session = with_factory(UUID, uuid4)
Cart = with_factory(list[str], list)


@dataclass
class Tossing:
    group: int = 0

    def __post_init__(self):
        self.group = self.group or COIN.choice([1, 2])


class Validated(pydantic.BaseModel):
    tags: list[str] = ["new"]

    @pydantic.model_validator(mode="after")
    def check(self):
        return self


class DatedModel(pydantic.BaseModel):
    day: date = pydantic.Field(default_factory=date.today)


@attrs.define
class DatedAttrs:
    day: date = attrs.Factory(date.today)


CONSTANT = {
    "number": int,
    "annotated": Annotated[int, "a note"],
    "counter": Counter[str],
    "defaultdict": defaultdict[str, int],
    "nested class": with_factory(Cart, Cart),
    "literal": with_factory(list[int], lambda: [0] * 9),
    "class with arguments": with_factory(deque[int], lambda: deque([1])),
    "validator": Validated,
}
VARYING = {
    "token": Session,
    "nested token": with_factory(list[Session], lambda: [Session()]),
    "coarse clock": with_factory(int, lambda: datetime.now(UTC).year),
    "variable": with_factory(int, lambda: SETTINGS["limit"]),
    "hook": Tossing,
    "model": DatedModel,
    "attrs": DatedAttrs,
}


@pytest.mark.parametrize("name", CONSTANT)
def test_a_state_of_classes_and_literals_is_constant(name):
    owned = Service("s").own_keys(CONSTANT[name], replicas=0)
    assert owned._constant_first_state == owned.dump(owned.make("k"))


@pytest.mark.parametrize("name", VARYING)
def test_a_state_that_could_differ_next_time_is_not(name):
    assert Service("s").own_keys(VARYING[name], replicas=0)._constant_first_state is None


def test_an_initial_function_is_never_tried():
    assert Service("s").own_keys(int, initial=lambda: 5, replicas=0)._constant_first_state is None


def test_a_missing_key_of_a_store_is_constant_whatever_its_values_draw():
    assert KeyValue("s", Session, replicas=1).slots._constant_first_state
