"""Random types with random values, and a comparison that is stricter than ``==``."""

from __future__ import annotations

import dataclasses
import operator
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import reduce
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import annotated_types
import attrs
import pydantic

from .value_types import Rank, Size

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

ZONES = [UTC, timezone(timedelta(minutes=330)), ZoneInfo("Europe/Paris"), ZoneInfo("America/New_York")]


class Drawn(NamedTuple):
    hint: Any
    value: Callable[[random.Random], Any]


def _text(rng):
    return "".join(rng.choices("a Z0$é😀", k=rng.randrange(4)))


KEYS = [
    Drawn(str, _text),
    Drawn(bytes, lambda rng: rng.randbytes(rng.randrange(3))),
    Drawn(int, lambda rng: rng.choice([0, -1, 2**70, rng.randrange(1000)])),
    Drawn(UUID, lambda rng: UUID(int=rng.getrandbits(128))),
    Drawn(date, lambda rng: date.fromordinal(rng.randrange(1, 3_000_000))),
    Drawn(Size, lambda rng: rng.choice(list(Size))),
    Drawn(Rank, lambda rng: rng.choice(list(Rank))),
    Drawn(timedelta, lambda rng: timedelta(microseconds=rng.randrange(-(10**6), 10**6) * 10 ** rng.randrange(10))),
]
SCALARS = [
    *KEYS,
    Drawn(bool, lambda rng: rng.random() < 0.5),
    Drawn(float, lambda rng: rng.choice([0.1, -1e300, float("inf"), rng.random()])),
    Drawn(Decimal, lambda rng: Decimal(rng.randrange(-999, 999)).scaleb(-2)),
    Drawn(time, lambda rng: time(rng.randrange(24), 5, tzinfo=rng.choice([None, *ZONES]))),
    Drawn(datetime, lambda rng: datetime.fromtimestamp(1_774_000_000 + rng.randrange(10**7), rng.choice(ZONES))),
    Drawn(Annotated[int, annotated_types.Gt(0)], lambda rng: rng.randrange(1, 9)),
    Drawn(pydantic.SecretStr, lambda rng: pydantic.SecretStr(_text(rng))),
]


def draw_type(rng, depth=3, *, hidden=True):
    """Draw a type. With ``hidden``, dataclasses have fields with ``init=False``, which arguments leave out."""
    if depth == 0 or rng.random() < 0.15:
        return rng.choice(SCALARS)
    if rng.random() < 0.45:
        return draw_class(rng, depth, hidden=hidden)
    item, key = draw_type(rng, depth - 1, hidden=hidden), rng.choice(KEYS)

    def items(rng, of=item):
        return [of.value(rng) for _ in range(rng.randrange(3))]

    def entries(rng):
        return {key.value(rng): one for one in items(rng)}

    def tagged():
        members = [draw_class(rng, depth, hidden=hidden, tag=tag) for tag in "abc"]
        return Drawn(reduce(operator.or_, [one.hint for one in members]), lambda rng: rng.choice(members).value(rng))

    return rng.choice([
        lambda: Drawn(list[item.hint], items),
        lambda: Drawn(tuple[item.hint, key.hint], lambda rng: (item.value(rng), key.value(rng))),
        lambda: Drawn(deque[item.hint], lambda rng: deque(items(rng), rng.choice([None, 2, 5]))),
        lambda: Drawn(frozenset[key.hint], lambda rng: frozenset(items(rng, key))),
        lambda: Drawn(dict[key.hint, item.hint], entries),
        lambda: Drawn(OrderedDict[key.hint, item.hint], lambda rng: OrderedDict(entries(rng))),
        lambda: Drawn(Counter[key.hint], lambda rng: Counter(items(rng, key))),
        lambda: Drawn(defaultdict[key.hint, int], lambda rng: defaultdict(int, {key.value(rng): 1})),
        lambda: Drawn(item.hint | None, lambda rng: rng.choice([None, item.value(rng)])),
        tagged,
    ])()  # fmt: skip


def draw_class(rng, depth=3, *, hidden=True, tag=None):
    """Draw a dataclass, an attrs class or a model. Its constructor may convert ``cents``, and skips ``seen``."""
    parts = {f"f_{number}": draw_type(rng, depth - 1, hidden=hidden) for number in range(rng.randrange(1, 4))}
    if tag:
        parts["tag"] = Drawn(Literal[tag], lambda _rng: tag)
    parts["cents"] = Drawn(int, lambda rng: rng.randrange(9))
    make = rng.choice([_dataclass, _attrs, _model])
    hints = {name: part.hint for name, part in parts.items()}
    kind, seen = make(f"C{rng.randrange(10**6)}", hints, factor=rng.choice([1, 100]), hidden=hidden)

    def value(rng):
        made = kind(**{name: part.value(rng) for name, part in parts.items()})
        if seen:
            setattr(made, seen, rng.randrange(3))
        return made

    return Drawn(kind, value)


def _dataclass(name, hints, *, factor, hidden):
    def convert(self):
        self.cents *= factor

    fields = [*hints.items(), *[("seen", int, dataclasses.field(default=0, init=False))] * hidden]
    namespace = {"__post_init__": convert} if factor > 1 else {}
    return dataclasses.make_dataclass(name, fields, namespace=namespace), "seen" * hidden


def _attrs(name, hints, *, factor, hidden):
    fields = {field: attrs.field(type=hint) for field, hint in hints.items()}
    fields["cents"] = attrs.field(type=int, converter=(lambda cents: cents * factor) if factor > 1 else None)
    fields["_seen"] = attrs.field(type=int, default=0, init=False)
    return attrs.make_class(name, fields, slots=True), "_seen"


class _Base(pydantic.BaseModel, alias_generator=str.upper, populate_by_name=True, extra="forbid"):
    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    _seen: int = 0


def _model(name, hints, *, factor, hidden):
    fields = {field: (hint, ...) for field, hint in hints.items()}
    if factor > 1:
        fields["cents"] = (Annotated[int, pydantic.AfterValidator(lambda cents: cents * factor)], ...)
    return pydantic.create_model(name, __base__=_Base, **fields), "_seen"


def described(value, *, zones=True):
    """Return all that a program can see of ``value``: also its types, lengths, factories and zones."""

    def each(items):
        return [described(item, zones=zones) for item in items]

    if isinstance(value, pydantic.BaseModel):
        return type(value), each([*vars(value).values(), value._seen])
    if dataclasses.is_dataclass(value) or attrs.has(type(value)):
        fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else attrs.fields(type(value))
        return type(value), each(getattr(value, field.name) for field in fields)
    if isinstance(value, dict):
        return type(value), getattr(value, "default_factory", None), each(value.items())
    if isinstance(value, (list, tuple, deque)):
        return type(value), getattr(value, "maxlen", None), each(value)
    if isinstance(value, (datetime, time)):
        has_name = zones or isinstance(value, time)
        return value.isoformat(), getattr(value.tzinfo, "key", None) if has_name else None
    return type(value), str(value) if isinstance(value, Decimal) else value
