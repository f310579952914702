"""Draws models with rules and calls that change them, and prints what is stored. The previous release runs it too.

Its arguments are a range of seeds.
"""

import copy
import dataclasses
import enum
import json
import logging
import math
import random
import sys
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType
from zoneinfo import ZoneInfo

import pydantic
import trio
from pydantic import AfterValidator, BeforeValidator, Field
from typing_extensions import TypeAliasType

from swimring import Converted, HandlerFailed, Request, Service
from swimring.ownership.durable.row_content import read_stored
from swimring.testing import open_sim_cluster, run_simulation

CALLS = 24
IDLE = 1
KINDS = {"once": {"once": True}, "plain": {"once": False}, "idempotent": {"idempotent": True}}


class Drawn(NamedTuple):
    hint: Any
    values: list
    """The first is valid. The others may break a rule, or have a wrong type."""


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


def refuse_odd(number):
    if number % 2:
        raise ValueError("odd")
    return number


def sort_in_place(items):
    items.sort()
    return items


def refuse_seven(self):
    if any(type(value) is int and value == 7 for value in vars(self).values()):
        raise ValueError("seven")
    return self


def sort_inner_lists(entries):
    for items in entries.values():
        items.sort()
    return entries


def changed(original, name, value):
    made = copy.deepcopy(original)
    setattr(made, name, value)
    return made


class Cat(pydantic.BaseModel):
    age: Annotated[int, AfterValidator(refuse_odd)] = 2


class Kitten(Cat): ...


class Dog(pydantic.BaseModel):
    name: Annotated[str, AfterValidator(str.lower)] = "rex"
    _walks: int = 0


def run_hook(self):
    refuse_seven(self)


INTS = [2, -1, 0, 1, 7, 8, 9, 2**70, True, "2", None]
FLOATS = [0.5, 0.0, -0.0, 1.0, 1, 2, math.nan, math.inf]
TEXTS = ["ab", "", "a", "äöü", "abcd", " AB", 1]
DECIMALS = [*map(Decimal, ["1.00", "1.0", "0", "-0.01", "NaN", "Infinity"])]
LISTS = [[1], [], [2, 1], (1, 2), [1, 2, 3], [-1], ["x"]]
PETS = [Cat(), Cat(age=4), changed(Cat(), "age", 3), Kitten()]
PETS += [Dog(), changed(Dog(), "name", "REX"), changed(Dog(), "_walks", 1)]
PLAIN = [
    Drawn(int, INTS),
    Drawn(float, FLOATS),
    Drawn(str | None, [*TEXTS, None]),
    Drawn(Decimal, DECIMALS),
    Drawn(list[Decimal], [[one] for one in DECIMALS]),
    Drawn(list[int], LISTS),
    Drawn(set[int], [{1}, set(), frozenset({2})]),
    Drawn(Size, [*Size, "small"]),
    Drawn(Literal[1, "a"], [1, "a", True, 2]),
    Drawn(date, [date(2030, 1, 1), date(1999, 1, 1), "x"]),
    Drawn(datetime, [datetime(2030, 1, 1, tzinfo=zone) for zone in (UTC, ZoneInfo("Europe/London"), None)]),
    Drawn(Dog, PETS[4:]),
    Drawn(Any, [1, [1], {"$as_is": ["a"]}, {}]),
    Drawn(pydantic.JsonValue, [1, {"a": [1]}, {"a": b"x"}]),
]
BOUNDED = [
    Drawn(Annotated[int, Field(ge=0, lt=8)], INTS),
    Drawn(Annotated[int | None, Field(gt=0, le=8)], INTS),
    Drawn(Annotated[float, Field(gt=0, le=1)], FLOATS),
    Drawn(Annotated[Decimal, Field(ge=0)], DECIMALS),
    Drawn(Annotated[str, Field(min_length=1, max_length=3)], TEXTS),
    Drawn(Annotated[list[int], Field(max_length=2)], LISTS),
    Drawn(Annotated[dict[str, int], Field(min_length=1)], [{"a": 1}, {}, {"a": 1, "b": 2}]),
]
VALIDATED = [
    Drawn(Annotated[int, Field(multiple_of=2)], INTS),
    Drawn(Annotated[str, Field(pattern="^a")], TEXTS),
    Drawn(Annotated[list[pydantic.PositiveInt], Field(max_length=2)], LISTS),
    Drawn(Annotated[int, AfterValidator(refuse_odd)], INTS),
    Drawn(Annotated[str, AfterValidator(str.lower)], TEXTS),
    Drawn(Annotated[str, AfterValidator(lambda text: f"#{text}")], TEXTS),
    Drawn(Annotated[Decimal, AfterValidator(lambda price: round(price, 2))], DECIMALS),
    Drawn(Annotated[list[int], BeforeValidator(sort_in_place)], LISTS),
    Drawn(Annotated[dict[str, Any], AfterValidator(sort_inner_lists)], [{}, {"a": [2, 1]}, {"a": [1, 2]}]),
    Drawn(Annotated[str, AfterValidator(lambda text: f"#{text}"), Converted], TEXTS),
]
READ_BACK = [
    Drawn(Cat | Kitten | Dog, PETS),
    Drawn(dict[float, Cat | Dog], [*({0.5: one} for one in PETS), {"0.5": Cat()}]),
    Drawn(pydantic.AnyUrl, [pydantic.AnyUrl("a://b"), pydantic.AnyUrl("a://c"), "a://b"]),
]
CONFIGS = [*[{}] * 8, {"strict": True}, {"str_strip_whitespace": True}, {"extra": "allow"}, {"use_enum_values": True}]


def draw_field(rng, depth, *, in_model):
    if depth and rng.random() < 0.35:
        inner, fields = draw_class(rng, depth - 1)
        values = [inner(), type("Subclass", (inner,), {})()]
        values += [changed(inner(), name, value) for name, one in fields.items() for value in one.values]
        return rng.choice([Drawn(inner, values), Drawn(list[inner], [[one] for one in values])])
    if in_model and rng.random() < 0.15:
        return rng.choice(READ_BACK)
    return rng.choice(rng.choice([PLAIN, PLAIN, BOUNDED, BOUNDED, VALIDATED]))


def draw_class(rng, depth):
    """Return a class and its fields."""
    is_model = rng.random() < 0.75
    names = "abc"[: rng.randint(1, 3)]
    fields = {name: draw_field(rng, depth, in_model=is_model) for name in names}
    has_hook = rng.random() < 0.2
    declared = {}
    for name, drawn in fields.items():
        hint = drawn.hint
        has_rule = any(drawn is one for one in BOUNDED + VALIDATED)
        alias = rng.choice([None, None, TypeAliasType, NewType])
        if has_rule and alias:
            hint = alias(f"Alias{name}", hint)
        first = drawn.values[0]
        is_scalar = type(first) in (int, float, str, Decimal)
        default = {"default": first} if is_scalar else {"default_factory": lambda first=first: copy.deepcopy(first)}
        key = rng.choice([None, None, name.upper()])
        declared[name] = hint, Field(alias=key, **default) if is_model else dataclasses.field(**default)
    if is_model:
        hooks = {"check": pydantic.model_validator(mode="after")(refuse_seven)} if has_hook else {}
        return pydantic.create_model("Model", __config__=rng.choice(CONFIGS), __validators__=hooks, **declared), fields
    hooks = {"__post_init__": run_hook} if has_hook else {}
    return dataclasses.make_dataclass("Data", [(name, *one) for name, one in declared.items()], namespace=hooks), fields


class Series:
    """The service of one seed, and its calls."""

    def __init__(self, seed):
        self._rng = random.Random(seed)
        kind, self._fields = draw_class(self._rng, 2)
        self.app = Service(f"drawn{seed}")
        keys = self.app.own_keys(kind, durable=True, idle=IDLE)

        async def handle(request: Request, steps: list[tuple[str, str, int]]) -> None:
            own = keys.of(request)
            for step, name, number in steps:
                if step == "assign":
                    setattr(own.state, name, copy.deepcopy(self._fields[name].values[number]))
                elif step == "checkpoint":
                    await own.checkpoint()
                elif step == "delete":
                    await own.delete()
                else:
                    raise RuntimeError("the handler fails")

        self._handlers = [self.app.on(name, **options)(handle) for name, options in KINDS.items()]
        self._calls = [self._draw_call() for _ in range(CALLS)]

    def _draw_call(self):
        finds_key_closed = self._rng.random() < 0.1
        steps = [self._draw_step() for _ in range(self._rng.choice([0, 1, 1, 1, 2, 3]))]
        handler = self._rng.choice(self._handlers)
        # Release 0.17 refuses a checkpoint after a deletion, and one that a transaction's error undoes.
        is_transaction = list(KINDS)[self._handlers.index(handler)] == "once"
        if any(step == "delete" or (step == "raise" and is_transaction) for step, _, _ in steps):
            steps = [step for step in steps if step[0] != "checkpoint"]
        return finds_key_closed, handler, steps

    def _draw_step(self):
        (step,) = self._rng.choices(["assign", "checkpoint", "delete", "raise"], [20, 2, 1, 1])
        name = self._rng.choice(list(self._fields))
        return step, name, self._rng.randrange(len(self._fields[name].values))

    async def run(self, node, cluster):
        """Return the error of each call, if any, and the stored bytes after it."""
        outcomes = []
        for finds_key_closed, handler, steps in self._calls:
            if finds_key_closed:
                await trio.sleep(3 * IDLE)
            refusal = None
            try:
                await node.call(handler, "key", steps)
            except (HandlerFailed, RuntimeError) as error:
                refusal = str(error)
            row = cluster.database.read((self.app.name, b"key"))
            outcomes.append([refusal, repr(read_stored(row.content).state) if row and row.exists else None])
        return outcomes


async def run_all(all_series):
    async with open_sim_cluster(rules=()) as cluster:
        (started,) = await cluster.start(1, *(series.app for series in all_series))
        return [await series.run(started.node, cluster) for series in all_series]


if __name__ == "__main__":
    logging.disable()
    first, end = map(int, sys.argv[1:3])
    drawn = [Series(seed) for seed in range(first, end)]
    batches = [run_simulation(run_all, drawn[start : start + 10], seed=0) for start in range(0, len(drawn), 10)]
    json.dump([outcomes for batch in batches for outcomes in batch], sys.stdout)
