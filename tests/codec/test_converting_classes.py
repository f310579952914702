"""Classes whose constructors convert fields: a built object comes back equal, and a stored value is converted once."""

import html
from dataclasses import dataclass
from datetime import date
from typing import Annotated

import attrs
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    RootModel,
    ValidationError,
    field_validator,
    model_validator,
)

from swimring import Converted, LocalProtocolError
from swimring.codec import RESULT, ShapeError, collecting_warnings, compile_validator
from swimring.service import StateForm
from tests.support.values.stored_values import Cents, Hashed, digest, read, received, sent, warnings, written

HASH = digest("tulip")


def assert_comes_back(value):
    kind = type(value)
    result = compile_validator(kind, form=RESULT)
    assert read(kind, written(value)) == value
    assert received(kind, sent(value)) == value
    assert result.load(result.dump(value)) == value


# -------------------------------------------------------------------------------------------------------- built objects


class Price(BaseModel, revalidate_instances="always"):
    cents: Cents


class Order(BaseModel):
    prices: list[Price]


class Prices(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Cents] = Field(init=False)


def test_an_object_that_pydantic_validates_again_is_converted_once():
    order = Order(prices=[{"cents": 1}])
    assert order.prices[0].cents == 100
    assert_comes_back(order)
    assert received(Order, {"prices": [{"cents": 1}]}) == order


def test_a_typed_extra_field_is_converted_once():
    prices = Prices(tea=1, copy=2)
    assert prices.tea == 100
    assert_comes_back(prices)
    assert received(Prices, {"tea": 1, "copy": 2}) == prices


@pytest.mark.parametrize("name", ["$as_is", "$upgraded", "$zones", "$members", "_is_admin"])
def test_an_extra_field_with_the_name_of_a_note_or_a_private_attribute_is_refused(name):
    class Open(BaseModel, extra="allow"):
        _is_admin: bool = False

    with pytest.raises(LocalProtocolError, match="reserve"):
        written(Open.model_validate({name: True}))


@pytest.mark.skipif(not hasattr(attrs, "Converter"), reason="attrs has that class from version 24.1 on")
def test_an_attrs_converter_that_takes_no_result_of_its_own_does_not_stop_the_others():
    @attrs.define
    class Review:
        text: str = attrs.field(converter=html.escape)
        day: date = attrs.field(converter=date.fromisoformat)
        title: str = attrs.field(converter=attrs.Converter(lambda title, own: title or own.text, takes_self=True))

    review = Review("<b>", "2026-01-02", "")
    assert received(Review, {"text": "<b>", "day": "2026-01-02", "title": ""}) == review
    assert_comes_back(review)


Password = Annotated[str, Field(max_length=20), AfterValidator(digest), Converted]


class Annotation(BaseModel):
    password: Password
    age: int = Field(0, ge=0)


class Decorated(BaseModel):
    password: Annotated[str, Converted] = Field(max_length=20)
    age: int = Field(0, ge=0)
    _hash = field_validator("password")(digest)


class Optional(BaseModel):
    password: Password | None = None
    age: int = Field(0, ge=0)


def test_a_hash_that_is_longer_than_its_input_may_be_is_refused_with_the_name_of_the_mark():
    class Unmarked(BaseModel):
        password: Annotated[str, Field(max_length=20), AfterValidator(digest)]
        age: int = Field(0, ge=0)

    with pytest.raises(LocalProtocolError, match=r"password.*swimring\.Converted"):
        written(Unmarked(password="tulip"))
    with pytest.raises(LocalProtocolError, match=r"age.*equal to 0$"):
        written(Unmarked.model_construct(password="x", age=-1))


@pytest.mark.parametrize("kind", [Annotation, Decorated, Optional])
def test_the_checks_before_converted_are_for_input_only(kind):
    value = kind(password="tulip")
    assert_comes_back(value)
    assert written(value) == {"password": HASH, "age": 0, "$as_is": ["password"]}
    assert received(kind, {"password": "tulip"}) == value
    with pytest.raises(ValidationError):
        kind(password=HASH)
    with pytest.raises(ShapeError, match="at most 20"):
        received(kind, {"password": HASH})
    with pytest.raises(ShapeError, match="age"):
        received(kind, {"password": HASH, "age": -1, "$as_is": ["password", "age"]})
    value.age = -1
    with pytest.raises(LocalProtocolError, match="age"):
        written(value)


def test_converted_marks_items_root_models_dataclasses_and_parameters():
    class History(BaseModel):
        passwords: list[Password]

    @dataclass
    class Plain:
        password: Annotated[str, Field(max_length=20), Converted, Field(min_length=64)]

        def __post_init__(self):
            self.password = digest(self.password)

    for value in History(passwords=["tulip"]), RootModel[Password]("tulip"), Plain("tulip"):
        assert_comes_back(value)
    assert received(Password, sent(HASH, Password)) == HASH
    wrong = Plain("tulip")
    wrong.password = "short"
    with pytest.raises(LocalProtocolError, match="at least 64"):
        written(wrong)


def test_a_model_with_constraints_only_is_still_checked_and_noted_at_each_write():
    class Seat(BaseModel, str_to_lower=True):
        price: int = Field(0, ge=0, alias="Price")
        holder: str = ""

    seat = Seat(Price=5)
    assert written(seat) == {"price": 5, "holder": ""}
    seat.holder = "Ada"
    assert written(seat) == {"price": 5, "holder": "Ada", "$as_is": ["holder"]}
    seat.price = -1
    with pytest.raises(LocalProtocolError, match="price"):
        written(seat)


def test_a_state_that_is_only_read_is_not_searched_for_broken_constraints():
    checked = []

    @dataclass
    class Stock:
        count: Annotated[int, AfterValidator(checked.append)]

    form = StateForm(Stock, setting="stock")
    raw = form.dump(Stock(1))
    checked.clear()
    assert (form.load(raw), checked) == (Stock(1), [])
    assert (form.restore(raw)[0], checked) == (Stock(1), [1])


# -------------------------------------------------------------------------------------------- values of earlier classes


class Second(BaseModel):
    password: Hashed
    balance: int = 0
    version: int = 2
    nick: str = None
    town: Annotated[str, AfterValidator(str.lower)] = "Bern"

    @model_validator(mode="before")
    @classmethod
    def convert(cls, data):
        return data if "version" in data else {**data, "balance": data["balance"] * 100}


@dataclass
class SecondDataclass:
    password: str
    balance: int = 0
    version: int = 1

    def __post_init__(self):
        self.password = digest(self.password)
        if self.version == 1:
            self.balance, self.version = self.balance * 100, 2


def facts(value):
    return value.password, value.balance, value.version


@pytest.mark.parametrize("note", [{}, {"$as_is": ["password"]}])
@pytest.mark.parametrize("kind", [Second, SecondDataclass])
def test_a_class_that_upgrades_a_value_itself_does_so_whole_and_hashes_nothing_again(kind, note):
    value = read(kind, {"password": HASH, "balance": 12} | note)
    assert facts(value) == facts(read(kind, written(value))) == (HASH, 1200, 2)


def test_a_validator_sees_a_stored_version_that_equals_its_default():
    class Wider(Second):
        colour: str = "red"

    class Third(Second):
        version: int = 3

        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return {**data, "balance": data["balance"] * 10, "version": 3} if data.get("version") == 2 else data

    stored = written(read(Second, {"password": HASH, "balance": 12}))
    assert (*facts(read(Wider, stored)), read(Wider, stored).town) == (HASH, 1200, 2, "Bern")
    assert facts(read(Third, stored)) == (HASH, 12000, 3)


def test_a_validator_sees_an_int_that_was_stored_for_a_float():
    class Item(BaseModel):
        prices: list[Annotated[float, BeforeValidator(lambda one: one / 100 if isinstance(one, int) else one)]]
        price: float
        _from_cents = field_validator("price", mode="before")(lambda one: one / 100 if isinstance(one, int) else one)

    item = read(Item, {"price": 1250, "prices": [1250, 13.0]})
    assert (item.price, item.prices) == (12.5, [12.5, 13.0])
    assert_comes_back(Item(price=13.0, prices=[]))


def test_a_conversion_that_would_repeat_does_not_apply_to_a_stored_value_and_is_logged_once(caplog):
    @dataclass
    class Ticket:
        cents: int
        name: str = ""

        def __post_init__(self):
            self.cents, self.name = self.cents * 100, self.name.lower()

    read(Ticket, written(Ticket(5)))
    assert warnings(caplog) == []
    for _ in range(2):
        assert vars(read(Ticket, {"cents": 500, "name": "Ada"})) == {"cents": 500, "name": "ada"}
    assert warnings(caplog) == [("field.kept", "Ticket.cents")]
    assert "swimring.upgrade" in caplog.text


def test_a_new_flag_does_not_hash_a_stored_hash(caplog):
    @dataclass
    class Login:
        password: str
        is_hashed: bool = False

        def __post_init__(self):
            if not self.is_hashed:
                self.password, self.is_hashed = digest(self.password), True

    assert read(Login, {"password": HASH, "$as_is": ["password"]}).password == HASH
    assert warnings(caplog) == [("field.kept", "Login.password")]


@pytest.mark.parametrize("make", [dataclass, attrs.define, None], ids=["dataclass", "attrs", "model"])
def test_a_missing_field_beside_an_unknown_one_gets_its_default_and_is_logged_once(make, caplog):
    class Card(*() if make else (BaseModel,)):
        title: str = ""

    kind = make(Card) if make else Card
    read(kind, {})
    read(kind, {"title": "a", "newer": 1})
    read(kind, {"$as_is": ["title"]})
    assert warnings(caplog) == []
    for _ in range(2):
        assert written(read(kind, {"text": "a"})) == {"title": "", "text": "a"}
    assert warnings(caplog) == [("field.defaulted", "Card.title")]
    assert "stored text" in caplog.text
    assert "swimring.upgrade" in caplog.text
    with collecting_warnings() as found:
        read(list[kind], [{"text": "a"}, {"text": "b"}])
    assert len(found) == 2


def test_a_missing_field_beside_an_extra_one_is_logged(caplog):
    class Card(BaseModel, extra="allow"):
        title: str = ""

    read(Card, {})
    read(Card, {"title": "a", "text": "b"})
    assert warnings(caplog) == []
    assert written(read(Card, {"text": "a"})) == {"title": "", "text": "a"}
    assert warnings(caplog) == [("field.defaulted", "Card.title")]
    assert "stored text stays an extra field" in caplog.text


def test_a_field_that_a_validator_fills_from_an_old_one_is_not_logged(caplog):
    class Card(BaseModel):
        title: str = ""
        _rename = model_validator(mode="before")(lambda data: {"title": data["text"]} if "text" in data else data)

    assert read(Card, {"text": "a"}).title == "a"
    assert warnings(caplog) == []


def test_a_field_that_a_refusing_validator_would_have_filled_is_logged(caplog):
    class Card(BaseModel):
        title: str = ""
        _rename = model_validator(mode="before")(lambda data: {"title": data["name"]})

    assert read(Card, {}).title == ""
    assert warnings(caplog) == [("field.defaulted", "Card.title")]
