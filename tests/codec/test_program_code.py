"""Which annotations may be converted in a worker thread."""

import enum
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4

import attrs
import pydantic
import pytest
from annotated_types import Ge, Predicate
from pydantic import AfterValidator, BaseModel, Field
from typing_extensions import TypedDict

from swimring import Stored, upgrade
from swimring.codec import register, runs_program_code


def kept(value):
    return value


def data(name, hint=int, default=0, /, **members):
    return dataclass(type(name, (), {"__annotations__": {"x": hint}, "x": default, **members}))


def model(name, hint=int, default=0, /, **members):
    return type(name, (BaseModel,), {"__annotations__": {"x": hint}, "x": default, "__module__": __name__, **members})


class Colour(enum.Enum):
    RED = "red"


class Lenient(enum.Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, value):
        return cls.RED


class Pair(NamedTuple):
    x: int


class Made(Pair):
    def __new__(cls, x):
        return super().__new__(cls, x)


class Keys(TypedDict):
    x: int


@dataclass(frozen=True, slots=True)
class Tree:
    children: "list[Tree]" = field(default_factory=list)


@attrs.define
class Attributes:
    x: int = 0


@attrs.define
class Converting:
    x: int = attrs.field(converter=kept)


class Descriptor:
    def __set__(self, made, value): ...


class Registered:
    pass


register(Registered, dump=kept, load=kept)
Checked = data("Checked", __post_init__=kept)

PLAIN = [
    None, Any, int | None, list[Decimal], dict[str, tuple[UUID, date, datetime, timedelta]], deque[bytes], set[Colour],
    defaultdict[str, list[int]], Literal["a", 1], Annotated[int, Ge(0)], Annotated[str, Field(pattern="a")], Pair, Keys,
    Tree, Annotated[Tree, Stored], Attributes, data("Method", total=kept), model("Model"),
    model("Bounded", int, Field(0, ge=0)), model("Nested", list[Tree], Field(default_factory=list)),
    Sequence[Tree], Mapping[str, int],
]  # fmt: skip
WITH_CODE = [
    Checked, data("Nested", dict[str, Checked | None], None), data("Factory", UUID, field(default_factory=uuid4)),
    data("Setting", __setattr__=lambda *_: None), data("Hashing", __hash__=lambda _: 0), data("Own", int, Descriptor()),
    data("Property", int, property(kept, kept)), upgrade(2, kept)(data("Upgraded")), Converting, Lenient, Made,
    Registered, Annotated[int, Predicate(bool)], Annotated[int, AfterValidator(abs)], pydantic.HttpUrl,
    Annotated[UUID, Field(default_factory=uuid4)], model("After", Annotated[int, AfterValidator(kept)]),
    model("Validating", check=pydantic.field_validator("x")(kept)), model("Holding", Checked, None),
    model("Later", model_post_init=lambda *_: None), model("Drawing", UUID, Field(default_factory=uuid4)),
    model("Private", _drawn=pydantic.PrivateAttr(default_factory=uuid4)),
]  # fmt: skip


@pytest.mark.parametrize("annotation", PLAIN, ids=str)
def test_types_that_only_hold_values_run_no_code_of_the_program(annotation):
    assert not runs_program_code(annotation)


@pytest.mark.parametrize("annotation", WITH_CODE, ids=range(len(WITH_CODE)))
def test_each_way_to_run_code_in_a_conversion_is_found(annotation):
    assert runs_program_code(annotation)
    assert runs_program_code(dict[str, list[annotation]])
