"""A route shows no value that a serializer masks, wherever the serializer stands."""

from collections import defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, NewType, TypedDict

import pytest
from pydantic import BaseModel, Field, PlainSerializer, computed_field, field_serializer, model_serializer

from swimring import ConfigError, Service, asgi
from swimring.asgi.generated_routes.json_types import JsonType
from swimring.codec import pack, register, unpack

NUMBER = "4000123"
MASK = PlainSerializer(lambda _: "*", when_used="json")


class Money:
    def __init__(self, cents):
        self.cents = cents


register(Money, dump=lambda money: money.cents, load=Money)


@dataclass
class Card:
    number: Annotated[str, MASK]


@dataclass
class ByMethod:
    number: str

    @field_serializer("number")
    def mask(self, number):
        return "*"


@dataclass
class AsWhole:
    number: str

    @model_serializer
    def mask(self):
        return {"number": "*"}


class Entries(TypedDict):
    number: str

    @field_serializer("number")
    def mask(self, number):
        return "*"


@dataclass
class ByCondition:
    number: Annotated[str, Field(exclude_if=bool)]


@dataclass
class ByMetadata:
    number: str = field(metadata={"exclude": True})


@dataclass
class Excluded:
    number: Annotated[str, Field(exclude=True)]


@dataclass
class WithDefault[T = Card]:
    item: T


@dataclass
class Payment:
    card: Card
    price: Money


class Receipt(BaseModel, arbitrary_types_allowed=True):
    card: Card
    price: Money


class WrittenReceipt(Receipt):
    @field_serializer("price")
    def write_price(self, price) -> int:
        return price.cents


@dataclass
class WithoutCard:
    card: Annotated[Card, Field(exclude=True)]
    price: Money


@dataclass
class Declined(Exception):
    card: Card
    price: Money


class Expired(Exception):
    def __init__(self, payment: Payment):
        self.payment = payment


type Nested[T] = list[Nested[T]] | Annotated[T, MASK]
type Listing[T, Rest = list[T]] = tuple[T, Rest]


def returning(hint, errors=()):
    async def get(request):
        raise AssertionError

    get.__annotations__ = {"return": hint}
    return Service("s", errors=errors).on("get")(get)


def answer(hint, value):
    get = returning(hint)
    asgi.routes(get)
    return JsonType(hint).write(get.load_result(unpack(pack(get.dump_result(value)))))


@pytest.mark.parametrize(
    ("hint", "value", "shown"),
    [
        (list[ByMethod], [ByMethod(NUMBER)], '[{"number":"*"}]'),
        (AsWhole, AsWhole(NUMBER), '{"number":"*"}'),
        (Entries, {"number": NUMBER}, '{"number":"*"}'),
        (ByCondition, ByCondition(NUMBER), "{}"),
        (ByMetadata, ByMetadata(NUMBER), "{}"),
        (NewType("Debit", Card), Card(NUMBER), '{"number":"*"}'),
        (Nested[str], [NUMBER], '["*"]'),
        (Listing[Card], (Card(NUMBER), [Card(NUMBER)]), '[{"number":"*"},[{"number":"*"}]]'),
        (Listing[Excluded], (Excluded(NUMBER), [Excluded(NUMBER)]), "[{},[{}]]"),
        (WithDefault, WithDefault(Card(NUMBER)), '{"item":{"number":"*"}}'),
        (WrittenReceipt, WrittenReceipt(card=Card(NUMBER), price=Money(3)), '{"card":{"number":"*"},"price":3}'),
        (WithoutCard, WithoutCard(Card(NUMBER), Money(3)), '{"price":3}'),
    ],
)
def test_an_answer_is_masked(hint, value, shown):
    assert answer(hint, value) == shown


@pytest.mark.parametrize(("hint", "errors"), [(Payment, []), (Receipt, []), (None, [Declined]), (None, [Expired])])
def test_a_serializer_beside_a_type_that_pydantic_cannot_write_gets_no_route(hint, errors):
    get = returning(hint, errors)
    with pytest.raises(ConfigError, match="Only pydantic runs serializers"):
        asgi.routes(get)


@pytest.mark.parametrize(("part", "name"), [(Money, "Money"), (defaultdict[str, Decimal], "default factory.*Decimal")])
def test_the_refusal_names_the_type_that_pydantic_cannot_write(part, name):
    @dataclass
    class Customer:
        card: Card
        spent: part

    with pytest.raises(ConfigError, match=name):
        asgi.routes(returning(Customer))


class Renamed(BaseModel):
    name: str = Field("ada", alias="userName")


class Computed(BaseModel):
    @computed_field
    def vip(self) -> bool:
        return True


class ReadByAlias(BaseModel):
    name: str = Field("ada", validation_alias="userName")
    note: str = Field("", alias="userNote", exclude=True)


@pytest.mark.parametrize(("model", "name"), [(Renamed, "Renamed.name"), (Computed, "Computed.vip")])
def test_an_alias_or_a_computed_field_beside_such_a_defaultdict_gets_no_route(model, name):
    part = defaultdict[str, Decimal]
    with pytest.raises(ConfigError, match=f"{name} beside a type that pydantic cannot write"):
        asgi.routes(returning(tuple[model, part]))
    assert not JsonType(tuple[model, part], is_input=True).is_of_pydantic


def test_a_model_keeps_its_route_beside_a_class_that_pydantic_does_not_know():
    assert answer(tuple[Renamed, Money], (Renamed(), Money(3))) == '[{"name":"ada"},3]'


def test_a_model_that_loses_nothing_may_stand_beside_such_a_type_and_the_remedy_keeps_an_alias():
    spent = defaultdict(Decimal, tea=Decimal("1.5"))
    assert answer(tuple[ReadByAlias, defaultdict[str, Decimal]], (ReadByAlias(), spent)).startswith('[{"name":"ada"},')
    assert answer(tuple[Renamed, dict[str, Decimal]], (Renamed(), spent)) == '[{"userName":"ada"},{"tea":"1.5"}]'


def test_an_input_may_have_both():
    assert not JsonType(Payment, is_input=True).is_of_pydantic


@pytest.mark.parametrize("kind", [Card, ByMethod, ByCondition, Excluded])
def test_a_generic_dataclass_needs_its_arguments_if_its_bound_hides_a_part(kind):
    @dataclass
    class Page[T: kind]:
        item: T

    with pytest.raises(ConfigError, match="with its arguments"):
        asgi.routes(returning(Page))
    assert NUMBER not in answer(Page[kind], Page(kind(NUMBER)))


def test_a_model_in_a_bound_hides_its_parts_itself():
    class Masked(BaseModel):
        card: Card

    @dataclass
    class Page[T: Masked]:
        item: T

    assert answer(Page, Page(Masked(card=Card(NUMBER)))) == '{"item":{"card":{"number":"*"}}}'
