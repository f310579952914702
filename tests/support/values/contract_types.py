"""A service with the types that people use, and with names and texts that are awkward in source."""

import dataclasses
import datetime as dt
import enum
from collections import Counter, deque
from collections.abc import AsyncIterator, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import pydantic
from annotated_types import Ge, Gt, MaxLen, Predicate
from typing_extensions import TypedDict

from swimring import Channel, KeepUnknown, Reply, Request, Service, upgrade

T = TypeVar("T")
Sku = NewType("Sku", str)


class Size(enum.StrEnum):
    """How large it is."""

    SMALL = "s"
    LARGE = "l"


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Rate(enum.Enum):
    REDUCED = Decimal("0.07")


Spaced = enum.Enum("Spaced", {"two words": 1, "class": 2})
Headers = TypedDict("Headers", {"content-type": str, "age": NotRequired[int]})


class Point(NamedTuple):
    x: int
    y: int = 0


def to_cents(fields: Mapping[str, Decimal]) -> dict[str, int]:
    cents: Decimal = fields["euros"] * 100
    return {"cents": int(cents)}


@upgrade(2, to_cents)
@dataclasses.dataclass(frozen=True)
class Price:
    cents: Annotated[int, Ge(0), Predicate(bool)]

    def doubled(self):
        return Price(self.cents * 2)


@attrs.define
class Line:
    """A line of an order.

    It has two paragraphs.
    """

    sku: Sku = attrs.field(validator=attrs.validators.min_len(1))
    tags: list[str] = attrs.Factory(list)
    size: Size = Size.SMALL
    rights: Rights = Rights.READ | Rights.WRITE
    spaced: Spaced = Spaced["two words"]


@dataclasses.dataclass
class Category:
    name: str = 'it\'s "new"'
    id: UUID = dataclasses.field(default_factory=uuid4)
    children: "list[Category]" = dataclasses.field(default_factory=list)
    depth: int = dataclasses.field(default=0, init=False)


@dataclasses.dataclass
class Hiding:
    """Its fields have the names of what its other fields need."""

    datetime: dt.date = dt.date(2020, 1, 2)
    set: int = 0
    Point: int = 0
    later: dt.timedelta = dt.timedelta(hours=1)
    at: dt.datetime = dt.datetime(2020, 1, 2, tzinfo=dt.UTC)


class Cat(pydantic.BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"
    lives: int = pydantic.Field(9, gt=0, description="What is left.")


class Dog(pydantic.BaseModel, extra="allow"):
    kind: Literal["dog"] = "dog"
    friend: "Dog | None" = None


class Patch(pydantic.BaseModel):
    name: str = pydantic.Field("", pattern="^[a-z]*$", alias="Name")
    note: str = None
    amount: Decimal = pydantic.Field(Decimal("1.50"), max_digits=5, decimal_places=2)
    home: pydantic.HttpUrl | None = None
    file: Path | None = None
    secret: pydantic.SecretStr | None = None
    version: pydantic.UUID4 | None = None
    pets: list[Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]] = []
    _cache: int = 0

    @pydantic.field_validator("name")
    @classmethod
    def lower(cls, name):
        return name.lower()


@pydantic.dataclasses.dataclass
class Checked:
    count: pydantic.PositiveInt = 1


class Names(pydantic.RootModel[list[str]]):
    pass


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


class ShopError(Exception):
    """The base of the errors, which is not declared."""


class SoldOut(ShopError, LookupError):
    def __init__(self, sku: str, left: int = 0) -> None:
        super().__init__(f"{sku} is sold out")
        self.sku, self.left = sku, left


@dataclasses.dataclass
class TooDear(ShopError):
    price: Price


class Closed(ShopError):
    pass


app = Service("everything", errors=[SoldOut, TooDear, Closed])
app.own_keys(int, replicas=0)


@app.on("order", once=True)
async def order(request: Request, lines: Sequence[Line], price: Annotated[Price, KeepUnknown]) -> Category:
    """Order "lines", which costs a \\ price."""
    raise SoldOut(lines[0].sku, left=price.cents)


@app.on("patch")
async def patch(request: Request, change: Patch) -> list[str]:
    """Return the fields that were given."""
    return sorted(change.model_dump(exclude_unset=True))


@app.on("list", idempotent=True)
async def listing(
    request: Request,
    limit: int = pydantic.Field(10, le=100),
    after: Annotated[dt.date, Gt(dt.date(2000, 1, 1))] = pydantic.Field(),  # noqa: B008 - as FastAPI has it
    *,
    rate: Rate = Rate.REDUCED,
    within: float = float("inf"),
) -> tuple[Page[Cat], Box[Point], Names, Checked, Hiding, Headers, set[int], tuple[()]]: ...


@app.internal
@app.on({"cmd": "count", "mode": "all"}, schema={"required": ["mode"]})
async def count(request: Request, /, **limits: Annotated[str, MaxLen(3)]) -> tuple[Counter[str], deque, dict, list]: ...


@app.on("watch", idempotent=True)
async def watch(request: Request, zone: ZoneInfo, anything=None) -> AsyncIterator[Cat | Dog]:
    yield Cat()


@app.on("talk")
async def talk(channel: Channel[Point, Literal[Size.SMALL, 1, b"x"] | None]) -> Any: ...


@app.on("download")
async def download(request: Request) -> Reply[int]: ...


@app.on({"cmd": str, "admin": True})
async def any_command(request: Request) -> None: ...
