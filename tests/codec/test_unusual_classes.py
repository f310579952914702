"""Classes of libraries that the compiler reads itself, although their fields do not say all about them."""

from dataclasses import dataclass, field
from typing import NamedTuple

import pytest
from pydantic import ImportString, create_model

from swimring import Request, Serializer, Service
from swimring.codec import RESULT, STORED, Form, compile_validator, encode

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


def test_a_handler_whose_caller_chooses_an_import_is_logged_where_it_is_declared(caplog):
    app, settings = Service("app"), create_model("Settings", plugins=(list[ImportString[type]], ...))

    @app.on("put")
    async def put(request: Request, given: settings) -> settings: ...

    (line,) = caplog.messages
    assert "put(given): Settings.plugins is an ImportString" in line
