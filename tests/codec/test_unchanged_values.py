"""A stored value comes back as it was, whatever defaults, aliases and setters its class has."""

import dataclasses
import itertools
import math
import random
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasPath, BaseModel, Field, field_validator, model_validator

from swimring import HandlerFailed, InvalidResult, LocalProtocolError, Request, Serializer, Service
from swimring.codec import RESULT, WEB_INPUT, ShapeError, compile_validator, decode, encode
from tests.support.suite.hypothesis_profiles import examples
from tests.support.values.changing_classes import converting, draw_value, fields_of, has_descriptor


def check_round_trip(value):
    serializer = Serializer(type(value))
    try:
        raw = serializer.dump(value)
    except LocalProtocolError:
        assert has_descriptor(value)
        return
    loaded = value
    for _ in range(2):
        loaded = serializer.load(serializer.dump(loaded))
        assert fields_of(loaded) == fields_of(value)
        assert serializer.dump(loaded) == raw
    result = compile_validator(type(value), form=RESULT)
    assert fields_of(result.load(decode(encode(result.dump(value))))) == fields_of(value)


@pytest.mark.slow
@examples(100)
@given(st.randoms(use_true_random=False))
def test_a_built_value_is_refused_or_comes_back_with_its_fields_types_and_bytes(rng):
    check_round_trip(draw_value(rng))


@pytest.mark.slow
def test_a_thousand_seeded_values_are_refused_or_come_back():
    for seed in range(1000):
        check_round_trip(draw_value(random.Random(seed)))


def reloaded(value):
    serializer = Serializer(type(value))
    return serializer.load(serializer.dump(value))


def test_a_value_that_equals_an_invalid_default_is_accepted_and_keeps_its_digits():
    class Bill(BaseModel):
        total: Decimal = Field(Decimal(0), gt=0)

    bill = Bill()
    bill.total = Decimal("0.00")
    assert str(reloaded(bill).total) == "0.00"


def test_an_object_that_equals_the_default_keeps_the_fields_of_a_newer_class():
    class Tip(BaseModel):
        cents: int = 0

    class Bill(BaseModel):
        tip: Tip = Tip()

    raw = encode({"tip": {"cents": 0, "currency": "EUR"}})
    assert Serializer(Bill).dump(Serializer(Bill).load(raw)) == raw


class Parcel(BaseModel):
    city: str = Field(validation_alias=AliasPath("address", "city"))
    address: dict[str, str]


class CheckedParcel(Parcel):
    @field_validator("city")
    @classmethod
    def is_served(cls, city):
        assert city == "Bern"
        return city


def test_an_argument_is_set_back_only_without_validators_and_web_input_never():
    wire = {"city": "Oslo", "address": {"city": "Bern"}}
    assert compile_validator(Parcel).load(wire).city == "Oslo"
    assert compile_validator(CheckedParcel).load(wire).city == "Bern"
    assert compile_validator(Parcel, form=WEB_INPUT).load(wire).city == "Bern"


def test_validators_get_aliases_and_an_alias_reads_an_earlier_name():
    class User(BaseModel):
        shown: str = Field("", validation_alias=AliasChoices("shown", "nick", "Login"))
        login: str = Field(alias="Login")

        @model_validator(mode="before")
        @classmethod
        def look(cls, data):
            assert data["Login"]
            return data

    assert reloaded(User(shown="", Login="ada")).shown == ""
    assert Serializer(User).load(encode({"nick": "A", "login": "ada"})).shown == "A"


def with_descriptor(descriptor, hint=int):
    kind = dataclasses.make_dataclass("Price", [("amount", hint), ("note", str, "")])
    kind.amount = descriptor
    return kind


def in_cents():
    return with_descriptor(converting("amount", lambda euros: euros * 100))


def test_descriptors_that_convert_nothing_twice_are_accepted():
    ticks = itertools.count()
    both_ways = property(lambda self: self.cents // 100, lambda self, euros: setattr(self, "cents", euros * 100))
    countdown = property(lambda self: self.end - next(ticks), lambda self, left: setattr(self, "end", left))
    serial = property(lambda self: vars(self).setdefault("serial", next(ticks)), lambda self, _: None)
    assert reloaded(with_descriptor(both_ways)(5)).amount == 5
    assert reloaded(with_descriptor(countdown)(1000)).amount < 1000
    assert reloaded(with_descriptor(serial)(0)).amount > 0
    assert math.isnan(reloaded(with_descriptor(converting("amount", abs), float)(math.nan)).amount)
    numbers = with_descriptor(converting("amount", sorted), list[int])([2])
    numbers.amount.append(1)
    assert reloaded(numbers).amount == [1, 2]


def test_nested_descriptors_take_no_exponential_time():
    built = []
    value = 1
    for _ in range(12):
        value = with_descriptor(converting("amount", lambda one: built.append(one) or one), type(value))(value)
    reloaded(value)
    assert len(built) < 12 * 12


@pytest.mark.loses_data_on_purpose
def test_a_stored_value_that_drifts_opens_and_takes_changes_of_its_other_fields():
    prices = Service("s").own_keys(in_cents(), durable=True)
    price, unknown = prices.load(encode({"amount": 500, "note": ""}))
    price.note = "new"
    prices.dump(price, unknown)
    price.amount = 7
    with pytest.raises(LocalProtocolError, match="amount: found a value that Price changes each time"):
        prices.dump(price, unknown)
    with pytest.raises(LocalProtocolError, match="changes each time"):
        prices.records("earlier", type(price)).form.dump(price)


def parsing():
    @dataclass
    class Price:
        amount: int

        def __setattr__(self, name, text):
            object.__setattr__(self, name, int(text.strip()) * 100)

    return Price("5")


@pytest.mark.slow
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("make", [lambda: in_cents()(5), parsing], ids=["descriptor", "setattr"])
async def test_a_state_that_cannot_come_back_is_refused(cluster, make, durable):
    price = make()
    app = Service("s")
    prices = app.own_keys(list[type(price)], durable=durable)

    @app.on("add", once=True)
    async def add(request: Request) -> int:
        prices.of(request).state.append(price)
        return sum(one.amount for one in prices.of(request).state)

    [one] = await cluster.start(1, app)
    with pytest.raises(HandlerFailed, match="Price"):
        await one.node.call(add, "k")


def test_an_argument_that_its_setter_converts_again_is_refused_and_post_init_converts_it_once():
    def set_in_cents(price, name, euros):
        object.__setattr__(price, name, euros * 100)

    def convert(price):
        price.amount *= 100

    for kind in in_cents(), make_dataclass("Price", [("amount", int)], namespace={"__setattr__": set_in_cents}):
        with pytest.raises(ShapeError, match="convert in __post_init__"):
            compile_validator(kind).dump(kind(5))
    kind = make_dataclass("Price", [("amount", int)], namespace={"__post_init__": convert})
    validator = compile_validator(kind)
    assert validator.load(validator.dump(kind(5))).amount == 500


@pytest.mark.slow
async def test_a_result_that_drifts_is_refused_only_by_a_caller_that_has_the_descriptor(cluster):
    kind = in_cents()
    app = Service("s")

    @app.on("get")
    async def get(request: Request) -> kind:
        return kind(5)

    [one] = await cluster.start(1, app)
    assert (await one.node.request({"ns": "s", "cmd": "get"}))["amount"] == 500
    with pytest.raises(InvalidResult, match="changes each time"):
        await one.node.call(get)


def test_a_named_tuple_is_not_converted_at_each_load():
    class Fields(NamedTuple):
        cents: int
        currency: str

    class Price(Fields):
        def __new__(cls, cents, currency):
            return super().__new__(cls, cents * 100, currency.upper())

    serializer = Serializer(Price)
    loaded = serializer.load(serializer.dump(Price(5, "eur")))
    assert (type(loaded), *loaded) == (Price, 500, "EUR")
    assert serializer.load(Serializer(Fields).dump(Fields(500, "eur"))) == (500, "EUR")


def test_an_extra_field_with_the_name_of_an_alias_is_kept():
    class User(BaseModel, extra="allow"):
        number: int = Field(alias="id")

    user = User(id=1)
    user.id = 5
    serializer = Serializer(User)
    assert dict(serializer.load(serializer.dump(user))) == {"number": 1, "id": 5}
