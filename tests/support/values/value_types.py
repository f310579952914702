"""Types as programs declare them, for the tests of the codec."""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

T = TypeVar("T")
PARIS = ZoneInfo("Europe/Paris")
NINE = datetime(2026, 3, 28, 9, tzinfo=PARIS)


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Rank(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclass
class Account:
    deposits: int = 0
    balance: int = field(default=0, init=False)


def account(balance):
    made = Account(1)
    made.balance = balance
    return made


@dataclass
class Cents:
    amount: int

    def __post_init__(self):
        self.amount *= 100


@dataclass
class Tally:
    counts: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    nested: dict[str, dict[str, int]] = field(default_factory=lambda: defaultdict(lambda: defaultdict(int)))
    votes: dict[str, int] = field(default_factory=Counter)
    recent: deque[int] = field(default_factory=lambda: deque(maxlen=3))


@dataclass
class Meeting:
    start: datetime
    others: list[datetime | None] = field(default_factory=list)


@dataclass
class Cat:
    lives: int = 9
    kind: Literal["cat"] = "cat"


@dataclass
class Lion(Cat):
    kind: Literal["lion"] = "lion"
    pride: str = ""


@pydantic.dataclasses.dataclass
class Payment:
    amount: int = Field(0, alias="Amount", ge=0)


class Address(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="forbid", frozen=True)
    zip_code: str = Field(pattern=r"^\d{4}$")


class Options(TypedDict, total=False):
    colour: str


class User(BaseModel):
    name: str = Field(min_length=1, description="as on the passport")
    age: int = Field(0, ge=0)
    nick: str = Field("", min_length=2)
    note: str = None
    password: pydantic.SecretStr | None = None
    site: pydantic.HttpUrl | None = None
    home: Address | None = Field(None, alias="homeAddress")
    token: str = Field("", exclude=True)
    _visits: int = PrivateAttr(0)

    @pydantic.field_validator("name")
    @classmethod
    def strip(cls, name):
        return name.strip()

    @pydantic.computed_field
    @property
    def initial(self) -> str:
        return self.name[0]


def visited(times):
    made = User(name="Ada")
    made._visits = times
    return made


class Hashed(BaseModel):
    password: str

    @pydantic.field_validator("password")
    @classmethod
    def hide(cls, password):
        return f"hash({password})"


class Open(BaseModel, extra="allow"):
    known: int = 0


class Page(BaseModel, Generic[T]):
    items: list[T]


class Names(pydantic.RootModel[list[str]]):
    pass


class Card(BaseModel):
    method: Literal["card"] = "card"
    number: str


class Cash(BaseModel):
    method: Literal["cash"] = "cash"
    amount: Decimal = 0


class Comment(BaseModel):
    text: str
    replies: list[Comment] = []


class Tree(BaseModel, Generic[T]):
    value: T
    children: list[Tree[T]] | None = None


class Mixed(BaseModel, use_enum_values=True):
    paid: Annotated[Card | Cash, Field(discriminator="method")] | None = None
    untagged: Comment | Open | None = None
    meeting: Meeting | None = None
    size: Size = "s"
    low: Literal[Rank.LOW] | None = None
    at: pydantic.AwareDatetime | None = None
    local: pydantic.NaiveDatetime | None = None
    blob: pydantic.Base64Bytes | None = None
    parsed: pydantic.Json[list[int]] | None = None
    anything: pydantic.JsonValue = None
    file: Path | None = None
    host: IPv4Address | None = None
    options: Options = {}
    first: str = Field("", validation_alias=pydantic.AliasChoices("first", "one"))
    by_id: dict[int, Rank] = {}


class Pathed(BaseModel, strict=True):
    first: str = Field(validation_alias=pydantic.AliasPath("names", 0))
    day: date


@dataclass
class Team(Generic[T]):
    lead: T


@attrs.define
class Reading:
    _sensor: str = attrs.field(converter=str.lower)
    day: date = attrs.field(converter=date.fromisoformat)
    value: int = attrs.field(default=0, validator=attrs.validators.ge(0))
    tags: list[str] = attrs.Factory(list)
    seen: int = attrs.field(default=0, init=False)


def reading(seen):
    made = Reading("T1", "2026-01-02", 3)
    made.seen = seen
    return made


@attrs.frozen
class Doubled:
    number: int = attrs.field(converter=lambda number: number * 2)


VALUES: list[tuple[Any, Any]] = [
    (date, date(2026, 1, 2)),
    (date | datetime, NINE),
    (time, time(9, 30, 0, 5)),
    (time, time(9, tzinfo=PARIS)),
    (timedelta, timedelta(days=-1, microseconds=10)),
    (timedelta, timedelta(seconds=10)),
    (timedelta, timedelta.max),
    (timedelta, timedelta.min),
    (ZoneInfo, PARIS),
    (deque[int], deque([1, 2])),
    (deque[int], deque([1, 2], maxlen=2)),
    (Counter[str], Counter("aab")),
    (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    (defaultdict[str, list[int]], defaultdict(list, a=[1])),
    (dict[int, str], {-1: "a", 2**70: "b"}),
    (dict[UUID, date], {UUID(int=1): date(2026, 1, 2)}),
    (dict[Rank, Size], {Rank.HIGH: Size.SMALL}),
    (dict[date, int], {date(2026, 1, 2): 1}),
    (pydantic.PositiveInt, 1),
    (pydantic.SecretBytes, pydantic.SecretBytes(b"x")),
    (pydantic.Secret[date], pydantic.Secret(date.min)),
    (pydantic.HttpUrl, pydantic.HttpUrl("https://example.org/a")),
    (Cents, Cents(5)),
    (Tally, Tally(recent=deque([1], maxlen=7))),
    (Meeting, Meeting(NINE, [None, NINE])),
    (Cat | Lion, Lion(pride="a")),
    (list[Cat | Lion | str | None], [Cat(), Lion(), "a", None]),
    (Payment, Payment(Amount=50)),
    (User, User(name="Ada")),
    (User, User(name="A", password="x", site="https://example.org", homeAddress={"zipCode": "8001"}, token="t")),
    (User, visited(3)),
    (Hashed, Hashed(password="x")),
    (Open, Open(more=[1])),
    (Page[User], Page[User](items=[User(name="Ada")])),
    (Names, Names(["a"])),
    (Names | None, Names([])),
    (Card | Cash, Cash()),
    (Comment, Comment(text="a", replies=[Comment(text="b", replies=[Comment(text="c")])])),
    (Mixed, Mixed()),
    (Mixed, Mixed(paid=Card(number="1"), untagged=Open(known=1), meeting=Meeting(NINE), size=Size.LARGE, at=NINE)),
    (Mixed, Mixed(low=Rank.LOW)),
    (Tree[date], Tree[date](value=date.min, children=[Tree[date](value=date.max)])),
    (Mixed, Mixed(local=datetime(2026, 1, 2), blob=b"/w==", parsed="[1]", anything={"a": [1]}, one="x")),
    (Mixed, Mixed(blob=b"WVdKag==", file="/a", host="10.0.0.1", options={"colour": "red"}, by_id={7: 1})),
    (Pathed, Pathed(names=["Ada"], day=date(2026, 1, 2))),
    (Team[User], Team(User(name="Ada"))),
    (Reading, reading(4)),
    (Doubled, Doubled(2)),
]
"""Values that come back equal in every use."""
