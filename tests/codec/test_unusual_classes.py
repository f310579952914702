"""Classes of libraries that the compiler reads itself, although their fields do not say all about them."""

from dataclasses import dataclass, field, make_dataclass, replace
from functools import cached_property
from types import SimpleNamespace
from typing import Literal, NamedTuple

import pytest
from pydantic import ImportString, create_model, with_config
from typing_extensions import TypedDict

from swimring import ConfigError, LocalProtocolError, Request, Serializer, Service
from swimring.codec import RESULT, STORED, Form, ShapeError, compile_validator, encode

each_form = pytest.mark.parametrize("form", [Form(), RESULT, STORED], ids=["argument", "result", "stored"])


def through(hint, value, form=STORED):
    made = compile_validator(hint, form=form)
    return made.load(made.dump(value))


@dataclass
class Named:
    name: str = ""


@each_form
@pytest.mark.parametrize("base", [object, Named])
def test_a_dataclass_without_a_constructor_for_its_fields_comes_back(base, form):
    @dataclass(init=False, kw_only=True)
    class Origin(base):
        path: str
        tags: list[str] = field(default_factory=list)

    value = Origin()
    value.path, value.tags = "a", []
    assert through(Origin, value, form) == Serializer(Origin).load(encode({"path": "a"})) == value


class TakesNothing:
    def __new__(cls):
        return super().__new__(cls)


class IgnoresAll:
    def __new__(cls, **_fields):
        return super().__new__(cls)


class TakesPath:
    def __new__(cls, path=""):
        made = super().__new__(cls)
        made.path = path
        return made


class Entries(dict):
    __getattr__ = dict.get


def origin_on(base, *default):
    value = make_dataclass("Origin", [("path", str, *default)], bases=(base,), init=False)()
    value.path = "a"
    return value


@pytest.mark.parametrize("default", [(), ("",)], ids=["required", "optional"])
@pytest.mark.parametrize("base", [Exception, dict, list, str, TakesNothing, IgnoresAll])
def test_a_dataclass_that_is_built_without_its_fields_is_refused_at_the_write(base, default):
    value = origin_on(base, *default)
    with pytest.raises(LocalProtocolError, match=r"\[0\]: found Origin, .* remove init=False"):
        Serializer(list[type(value)]).dump([value])


@each_form
@pytest.mark.parametrize("base", [SimpleNamespace, TakesPath, Entries])
def test_a_dataclass_whose_base_sets_its_fields_comes_back(base, form):
    value = origin_on(base)
    assert through(type(value), value, form).path == "a"


def test_a_dataclass_that_cannot_be_built_again_is_sent_but_not_stored_even_in_memory():
    value = origin_on(Exception)
    for form in Form(), RESULT:
        assert compile_validator(type(value), form=form).dump(value) == {"path": "a"}
    with pytest.raises(ShapeError, match="constructor does not take its fields"):
        compile_validator(type(value), form=replace(STORED, in_memory=True)).dump(value)


def test_an_object_in_extra_fields_is_refused_with_its_path():
    kind = create_model("Open", __config__={"extra": "allow"})
    with pytest.raises(LocalProtocolError, match=r"Named cannot be sent: .* at \[1\].more\[2\].by; plain data"):
        Serializer(list[kind]).dump([kind(), kind(size=1, more=[0, {}, {"by": Named()}])])


def test_an_extra_name_in_an_open_typed_dict_is_refused_with_the_way_out():
    @with_config({"extra": "allow"})
    class Usage(TypedDict):
        words: int

    with pytest.raises(LocalProtocolError, match=r"searches: .*declare the name, or use dict"):
        Serializer(Usage).dump({"words": 1, "searches": 2})


def test_the_refusal_of_a_subclass_has_a_way_out_that_changes_no_class():
    with pytest.raises(LocalProtocolError, match="convert it to Named first"):
        Serializer(Named).dump(make_dataclass("Titled", [], bases=(Named,))())


class Deriving:
    def __post_init__(self):
        self.searches = 0


@pytest.mark.parametrize("base", [object, Deriving])
def test_an_attribute_that_is_compared_and_not_stored_is_logged_once(base, caplog):
    @dataclass
    class Counters(base):
        __hash__ = None
        words: int = 0

        def __eq__(self, other):
            return getattr(self, "searches", 0) == getattr(other, "searches", 0)

    serializer, value = Serializer(Counters), Counters()
    value.cache = {}
    serializer.dump(value)
    assert not caplog.messages
    value.searches = 3
    assert serializer.dump(value) == serializer.dump(value) == encode({"words": 0})
    (line,) = caplog.messages
    assert line.startswith("Counters.searches is not stored")


class Flat(NamedTuple):
    x: float
    y: float


class Solid(NamedTuple):
    x: float
    y: float
    z: float


@each_form
@pytest.mark.parametrize("value", [Flat(1, 2), Solid(1, 2, 3)])
def test_the_length_chooses_among_named_tuples(value, form):
    point = create_model("Point", at=(Flat | Solid, ...))
    for back in through(Flat | Solid, value, form), through(point, point(at=value), form).at:
        assert (type(back), back) == (type(value), value)


@each_form
def test_the_length_also_chooses_among_lists_of_named_tuples(form):
    line = create_model("Line", points=(list[Flat] | list[Solid], ...))
    assert through(line, line(points=[Solid(1, 2, 3)]), form).points == [Solid(1, 2, 3)]


def test_a_handler_whose_caller_chooses_an_import_is_refused_and_a_literal_limits_the_choice():
    app, settings = Service("app"), create_model("Settings", plugins=(list[ImportString[type]], ...))

    async def put(request: Request, given: settings) -> None: ...

    with pytest.raises(ConfigError, match=r"Settings.plugins.*ImportString.*Literal"):
        app.on("put")(put)

    @app.on("choose")
    async def choose(request: Request, plugin: Literal["decimal.Decimal"]) -> settings: ...

    assert choose.load_arguments({"plugin": "decimal.Decimal"}) == {"plugin": "decimal.Decimal"}


class Money:  # noqa: PLW1641 - as programs write it
    def __init__(self, cents):
        self.cents = cents

    def __eq__(self, other):
        return self.cents == other.cents


@pytest.mark.parametrize("has_check", [False, True])
@pytest.mark.parametrize("cached", ["shipping", "discount"])
def test_the_check_for_lost_attributes_fails_no_write(cached, has_check):
    coupons = [10]

    @dataclass
    class Cart:  # noqa: PLW1641 - as programs write it
        prices: list[int]

        def __eq__(self, other):
            return isinstance(other, Cart) and sorted(self.prices) == sorted(other.prices)

        @cached_property
        def shipping(self):
            return Money(490)

        @cached_property
        def discount(self):
            return coupons.pop()  # it fails for a second object

        if has_check:

            def __post_init__(self):
                assert self.prices

    cart = Cart([100])
    getattr(cart, cached)
    assert through(Cart, cart) == cart


def test_a_hidden_field_that_cannot_be_compared_or_stored_fails_no_write():
    @dataclass
    class Cart:
        price: int
        shipping: object = field(default=None, init=False, compare=False)

    cart = Cart(100)
    cart.shipping = Money(490)
    assert through(Cart, cart) == through(Cart, cart, Form()) == cart
