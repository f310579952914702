"""Drawn classes whose defaults, aliases or setters could change a stored value."""

import copy
import dataclasses
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import attrs
import pydantic
from pydantic import AliasChoices, AliasPath

NAMES = "abc"
NOON = datetime(2026, 7, 1, 12, tzinfo=UTC)


@dataclasses.dataclass(frozen=True)
class Quiet:
    a: Decimal = dataclasses.field(repr=False)
    b: str = dataclasses.field(default="", repr=False, compare=False)
    c: int = 0


# For each type: values, of which the first is the default, and conversions.
SAMPLES = [
    (int, [0, 5, 7], [lambda x: x * 100, lambda x: -x, lambda x: min(x, 6)]),
    (str, ["", "Ada", "bo"], [str.lower, lambda x: x + "!"]),
    (float, [0.0, -0.0, 1.5], [abs]),
    (Decimal, [Decimal(0), Decimal("0.00"), Decimal("1.5")], [lambda x: round(x, 2)]),
    (datetime, [NOON, NOON.astimezone(timezone(timedelta(hours=1)))], [lambda x: x.astimezone(UTC)]),
    (tuple[Decimal, ...], [(Decimal(0),), (Decimal("0.0"),), ()], [lambda x: tuple(round(y, 2) for y in x)]),
    (Quiet, [Quiet(Decimal(0)), Quiet(Decimal("0.00")), Quiet(Decimal(0), "note")], [copy.copy]),
]


def converting(name, convert):
    return property(lambda self: vars(self)[f"_{name}"], lambda self, x: vars(self).update({f"_{name}": convert(x)}))


def draw_model(rng, body, defaults, convert):
    for name in NAMES:
        other = rng.choice(NAMES)
        alias = rng.choice(
            [None, None, "at", other, AliasChoices(name, other), AliasChoices(other, "old"), AliasPath(other)]
        )
        body[name] = pydantic.Field(defaults.get(name, ...), validation_alias=alias)
    if rng.random() < 0.4:
        body["convert"] = pydantic.field_validator(rng.choice(NAMES))(lambda x: convert(x))  # noqa: PLW0108
    if rng.random() < 0.2:
        body["look"] = pydantic.model_validator(mode="before")(lambda x: x)
    config = {"populate_by_name": rng.random() < 0.5}
    if rng.random() < 0.2:
        return pydantic.dataclasses.dataclass(type("Drawn", (), body), config=config)
    return type("Drawn", (pydantic.BaseModel,), body | {"model_config": config})


def draw_plain(rng, body, defaults, convert):
    is_attrs = rng.random() < 0.4
    code = rng.choice(["none", "hook", "setattr", "descriptor"] + ["converter"] * is_attrs)
    body |= defaults
    if code == "hook":
        hook = "__attrs_post_init__" if is_attrs else "__post_init__"
        body[hook] = lambda self: setattr(self, "b", convert(self.b))
    elif code == "setattr":
        body["__setattr__"] = lambda self, name, x: object.__setattr__(self, name, convert(x) if name in NAMES else x)
    elif code == "converter":
        body["b"] = attrs.field(default=defaults.get("b", attrs.NOTHING), converter=convert)
    define = attrs.define if is_attrs else dataclasses.dataclass
    kind = define(type("Drawn", (), body), slots=code != "descriptor" and rng.random() < 0.5)
    if code == "descriptor":
        kind.b = converting("b", convert)
    return kind


def draw_value(rng):
    """Return an object of a new class, after some assignments."""
    hint, values, conversions = rng.choice(SAMPLES)
    body = {"__annotations__": dict.fromkeys(NAMES, hint), "__module__": __name__}
    defaults = dict.fromkeys(NAMES[rng.randrange(4) :], values[0])
    draw = rng.choice([draw_model, draw_plain])
    kind = draw(rng, body, defaults, rng.choice(conversions))
    value = kind(**{name: rng.choice(values) for name in [*NAMES, *["at"] * (draw is draw_model)]})
    for name in rng.sample(NAMES, rng.randrange(4)):
        setattr(value, name, rng.choice(values))
    return value


def fields_of(value):
    """Return the types and all digits of a value, which neither ``==`` nor its ``repr`` shows."""
    inner = [fields_of(getattr(value, name)) for name in NAMES] if hasattr(value, "a") else repr(value)
    return [type(value).__name__, inner]


def has_descriptor(value):
    return isinstance(vars(type(value)).get("b"), property)
