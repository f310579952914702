"""The comparison against the codec: what it calls compatible is accepted.

Hypothesis draws the plan of a type, and a second plan by changing parts of the first, so that many pairs are near.
"""

import enum
import math
import operator
import random
from collections import deque
from dataclasses import field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import reduce
from typing import Annotated, Any, Literal, NamedTuple, NotRequired
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest
from annotated_types import Ge, Gt, Le, Lt, MaxLen, MinLen, MultipleOf
from hypothesis import given, settings
from hypothesis import strategies as st
from typing_extensions import TypedDict

from swimring import ConfigError
from swimring.codec import RESULT, Comparison, Form, Schemas, ShapeError, compile_validator, decode, encode

Small, Large = enum.Enum("Small", {"A": "a"}), enum.Enum("Large", {"A": "a", "B": "bb"})
Few, Many = enum.Flag("Few", "R W"), enum.Flag("Many", "R W X")
INTS, TEXTS = [-3, 0, 1, 2, 3, 4, 9], ["", "a", "bb", "abc", "1"]
DATES = [date(2019, 1, 1), date(2020, 1, 1), date(2022, 1, 1)]
NUMBER_BOUNDS = [Gt(0), Ge(0), Ge(1), Lt(4), Le(4), Le(3), MultipleOf(2), MultipleOf(4)]
TEXT_BOUNDS = [MinLen(1), MinLen(2), MaxLen(1), MaxLen(2), pydantic.Field(pattern="^a")]
FAMILIES = [  # a leaf is an annotation with values, some of which its bounds exclude
    [
        (int, INTS), (bool, [True]), (Literal[1, 2], [1, 2]), (Literal[0], [0]), (Few, [Few(3)]), (Many, [Many(7)]),
        (float, [*INTS, 0.5, 3.5]),
        *((Annotated[kind, bound], [*INTS, 0.5, 3.5]) for kind in (int, float) for bound in NUMBER_BOUNDS),
    ],
    [
        (str, TEXTS), (Small, list(Small)), (Large, list(Large)), (Literal["a"], ["a"]), (bytes, [b"", b"a"]),
        (ZoneInfo, [ZoneInfo("UTC")]), *((Annotated[str, bound], TEXTS) for bound in TEXT_BOUNDS),
    ],
    [
        (date, DATES), (Annotated[date, Ge(DATES[1])], DATES), (Annotated[date, Gt(DATES[1])], DATES),
        (datetime, [datetime(2020, 1, 1, tzinfo=zone) for zone in (UTC, ZoneInfo("Europe/Paris"))]),
        (timedelta, [timedelta(1)]), (UUID, [UUID(int=1)]), (Decimal, [Decimal("1.5")]), (Any, [None, 1, "a", [1], {}]),
    ],
]  # fmt: skip
KEYS = [(str, TEXTS), (int, INTS), (Annotated[int, Gt(0)], INTS), (Large, list(Large)), (bytes, [b"a"])]
CONTAINERS = ["list", "short", "tuple", "deque", "optional"]
CLASSES = ["dataclass", "attrs", "model", "typed dict", "map", "named tuple", "tuple of", "union"]


def draw_plan(rng, depth=2):
    """Return ("leaf", family, leaf), (container, plan), ("dict", key, plan), or (class, {name: (plan, optional)})."""
    kind = rng.choice(["leaf", "container", "dict", "class", "class"]) if depth else "leaf"
    if kind == "leaf":
        return kind, (family := rng.choice(FAMILIES)), rng.choice(family)
    if kind == "container":
        return rng.choice(CONTAINERS), draw_plan(rng, depth - 1)
    if kind == "dict":
        return kind, rng.choice(KEYS), draw_plan(rng, depth - 1)
    return rng.choice(CLASSES), {name: (draw_plan(rng, depth - 1), rng.random() < 0.4) for name in "ab"}


def changed(rng, plan):
    def sometimes(old, new):
        return new if rng.random() < 0.25 else old

    match plan:
        case "leaf", family, leaf:
            found = "leaf", family, sometimes(leaf, rng.choice(family))
        case "dict", key, item:
            found = "dict", sometimes(key, rng.choice(KEYS)), changed(rng, item)
        case kind, dict(fields):
            fields = {name: (changed(rng, one), sometimes(flag, not flag)) for name, (one, flag) in fields.items()}
            other = rng.choice([{"a": fields["a"]}, {**fields, "c": (draw_plan(rng, 0), rng.random() < 0.7)}])
            found = sometimes(kind, rng.choice(CLASSES)), sometimes(fields, other)
        case kind, item:
            found = sometimes(kind, rng.choice(CONTAINERS)), changed(rng, item)
    return rng.choice([found] * 18 + [("optional", found), draw_plan(rng, 1)])


def built(plan):
    """Return the annotation of a plan, and a function that draws values for it."""
    match plan:
        case "leaf", _family, (hint, values):
            return hint, lambda rng: rng.choice(values)
        case "dict", (key, keys), item:
            hint, value = built(item)
            return dict[key, hint], lambda rng: {rng.choice(keys): value(rng) for _ in range(rng.randrange(3))}
        case kind, dict(fields):
            return built_class(kind, fields)
    kind, (hint, value) = plan[0], built(plan[1])

    def items(rng):
        return [value(rng) for _ in range(rng.randrange(3))]

    return {
        "list": lambda: (list[hint], items),
        "short": lambda: (Annotated[list[hint], MaxLen(1)], items),
        "tuple": lambda: (tuple[hint, ...], lambda rng: tuple(items(rng))),
        "deque": lambda: (deque[hint], lambda rng: deque(items(rng), rng.choice([None, 5]))),
        "optional": lambda: (hint | None, lambda rng: rng.choice([None, value(rng)])),
    }[kind]()


def built_class(kind, fields, tag=None):
    if kind == "union":
        members = [built_class(one, {"a": fields["a"]}, one) for one in ["model", "dataclass", "attrs"][: len(fields)]]
        return reduce(operator.or_, [hint for hint, _ in members]), lambda rng: rng.choice(members)[1](rng)
    parts = {name: built(plan) for name, (plan, _) in fields.items()} | ({"tag": (Literal[tag], None)} if tag else {})
    hints = {name: hint for name, (hint, _) in parts.items()}
    optional = {name for name, (_, flag) in fields.items() if flag}
    if kind in ("named tuple", "tuple of"):
        made = NamedTuple("Row", list(hints.items())) if kind == "named tuple" else tuple[tuple(hints.values())]
        return made, lambda rng: tuple(value(rng) for _, value in parts.values())
    if kind == "map":
        return built(("dict", KEYS[0], fields["a"][0]))
    hints |= {name: hints[name] | None for name in optional if kind != "typed dict"}
    defaults = dict.fromkeys(optional) | ({"tag": tag} if tag else {})
    if kind == "dataclass":
        given = {name: field(default=one) for name, one in defaults.items()}
        made = make_dataclass("Data", [(name, x, given.get(name, field())) for name, x in hints.items()], kw_only=True)
    elif kind == "attrs":
        given = {name: attrs.field(type=x, default=defaults.get(name, attrs.NOTHING)) for name, x in hints.items()}
        made = attrs.make_class("Attrs", given, kw_only=True)
    elif kind == "model":
        given = {name: (x, defaults.get(name, ...)) for name, x in hints.items()}
        made = pydantic.create_model("Model", __config__={"arbitrary_types_allowed": True}, **given)
    else:
        made = TypedDict("Dict", {name: NotRequired[x] if name in optional else x for name, x in hints.items()})

    def value(rng):
        names = [name for name in fields if name not in optional or rng.random() < 0.5]
        return made(**{name: parts[name][1](rng) for name in names})

    return made, value


def is_compatible(written, read, *, is_input):
    ours, theirs = Schemas(compared=True), Schemas(compared=True)
    schemas = ours.of(written), theirs.of(read)
    return not list(Comparison(ours.definitions, theirs.definitions, is_input=is_input).misfits(*schemas))


def check_a_pair(rng, *, is_input, compare=is_compatible):
    """Draw two types. Return how many values were read, if the comparison calls the two compatible."""
    plan, form = draw_plan(rng), Form() if is_input else RESULT
    (written, value), (read, _) = built(plan), built(changed(rng, plan))
    try:
        writer, reader = compile_validator(written, form=form), compile_validator(read, form=form)
    except ConfigError:
        return 0
    assert is_compatible(written, built(plan)[0], is_input=is_input), written
    count = 0
    for _ in range(12 if compare(written, read, is_input=is_input) else 0):
        try:
            wire = decode(encode(writer.dump(value(rng))))
        except ShapeError, pydantic.ValidationError:  # the sender's own bounds exclude it
            continue
        reader.load(wire)
        count += 1
    return count


@pytest.mark.slow
@pytest.mark.parametrize("is_input", [True, False], ids=["argument", "result"])
@pytest.mark.loses_data_on_purpose
def test_each_value_of_a_compatible_sender_is_accepted(is_input):
    read = []

    @settings(max_examples=max(150, settings().max_examples))
    @given(st.randoms(use_true_random=True))
    def check(rng):
        read.append(check_a_pair(rng, is_input=is_input))

    check()
    assert sum(map(bool, read)) > len(read) / 5, "too few pairs are compatible to show anything"


@pytest.mark.parametrize("is_input", [True, False], ids=["argument", "result"])
def test_the_property_finds_a_comparison_with_swapped_directions(is_input):
    def swapped(written, read, *, is_input):
        return is_compatible(read, written, is_input=is_input)

    with pytest.raises(ShapeError):
        for seed in range(300):
            check_a_pair(random.Random(seed), is_input=is_input, compare=swapped)


@pytest.mark.parametrize("bound", [Le(math.inf), Gt(-math.inf)])
def test_a_bound_that_json_cannot_express_fits_itself(bound):
    assert is_compatible(Annotated[float, bound], Annotated[float, bound], is_input=True)
    assert not is_compatible(float, Annotated[float, bound], is_input=True)


def test_a_registered_schema_that_excludes_some_values_still_has_the_others():
    comparison, some_texts = Comparison({}, {}, is_input=True), {"type": "string", "not": {"const": ""}}
    assert list(comparison.misfits(some_texts, {"type": "integer"}))
    assert not list(comparison.misfits({"not": {}}, {"type": "integer"}))
