"""The generated functions of classes."""

import enum
import functools
import sys
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from typing import Annotated

import pydantic
import pytest

from swimring.codec import RESULT, ShapeError, compile_validator
from swimring.codec.classes import field_code
from swimring.codec.values.shortcuts import shortcuts_of

Size = enum.Enum("Size", "SMALL")
HINTS = {"sku": str, "price": Decimal, "size": Size, "note": str | None, "id": int | str}
WIRE = {"sku": "a", "price": Decimal(1), "size": 1, "note": None, "id": "a"}


def as_dataclass(hints):
    return make_dataclass("Line", hints.items())


def as_model(hints):
    return pydantic.create_model("Line", **{name: (hint, ...) for name, hint in hints.items()})


both_kinds = pytest.mark.parametrize("declare", [as_dataclass, as_model])


@both_kinds
def test_plain_fields_cost_no_call_and_a_model_is_validated_once(declare):
    validator = compile_validator(declare(HINTS), form=RESULT)
    assert validator.dump(validator.load(WIRE)) == WIRE
    called = []

    def record(frame, event, function):
        if event == "call" and "swimring" in frame.f_code.co_filename:
            called.append(frame.f_code.co_name)
        elif event == "c_call" and function.__name__ == "validate_python":
            called.append("pydantic")

    sys.setprofile(record)
    try:
        validator.dump(validator.load(WIRE))
    finally:
        sys.setprofile(None)
    assert called == (["convert", "pydantic", "convert"] if declare is as_model else ["convert", "convert"])


@both_kinds
def test_a_function_is_generated_once_at_its_first_use(declare, monkeypatch):
    generated = []
    source = field_code._Source
    monkeypatch.setattr(field_code, "_Source", lambda fields: generated.append(1) or source(fields))
    validator = compile_validator(list[declare(HINTS)])
    assert not generated
    validator.load([WIRE, WIRE])
    assert len(generated) == 1


class Disguised(str):
    __slots__ = ()

    def __repr__(self):
        return "1 / 0"


@pytest.mark.parametrize(
    "name",
    ["class", "a b", "a.b", "a'] + 1 / 0 #", 'a"\n1 / 0', "a\\", "{item}", "{0}", "\ufb01", "value", Disguised("a")],
)
def test_the_name_of_a_field_is_never_code(name):
    validator = compile_validator(pydantic.create_model("Odd'\n", **{name: (int, 0)}))
    assert validator.dump(validator.load({name: 1})) == {name: 1}
    assert validator.dump(validator.load({})) == {}
    with pytest.raises(ShapeError) as caught:
        validator.load({name: []})
    assert caught.value.path == (name,)


@both_kinds
def test_a_shortcut_does_not_pass_a_constraint(declare):
    positive = Annotated[int, pydantic.Field(gt=0)]
    for hint, wrong in (positive, 0), (positive | None, 0), (positive | str, 0), (list[positive], [0]):
        with pytest.raises(ShapeError):
            compile_validator(declare({"count": hint})).load({"count": wrong})


@pytest.mark.parametrize("hint", [int | str, float | int, float | str | None, bool | float, bytes | Decimal | None])
@pytest.mark.parametrize("value", [1, True, 1.5, "a", Disguised("a"), b"a", bytearray(b"a"), Decimal(1), None, []])
def test_a_union_of_scalars_converts_a_field_as_it_does_a_lone_value(hint, value):
    def outcome(convert):
        try:
            made = convert(value)
        except ShapeError:
            return None
        return type(made), made

    kind = as_dataclass({"id": hint})
    lone, line = compile_validator(hint), compile_validator(kind)
    assert outcome(lambda wire: line.load({"id": wire}).id) == outcome(lone.load)
    assert outcome(lambda given: line.dump(kind(given))["id"]) == outcome(lone.dump)


def test_a_wrapper_inherits_no_shortcut():
    load = compile_validator(int).load
    assert shortcuts_of(load)
    assert not shortcuts_of(functools.wraps(load)(lambda value: load(abs(value))))


@pytest.mark.parametrize("innermost", [{"first": {}, "rest": "wrong"}, {"first": {}, "rest": 1, "unknown": 1}])
def test_an_error_deep_inside_runs_no_constructor_twice(innermost):
    made = []

    @dataclass
    class Counted:
        def __post_init__(self):
            made.append(self)

    kind = as_dataclass({"first": Counted, "rest": int})
    wire = innermost
    for _ in range(9):
        kind = as_dataclass({"first": Counted, "rest": kind})
        wire = {"first": {}, "rest": wire}
    with pytest.raises(ShapeError):
        compile_validator(kind).load(wire)
    assert len(made) == 10


def test_a_model_is_read_by_its_attributes_where_they_differ_from_its_dict():
    kind = as_model({"count": int})
    with pytest.raises(AttributeError, match="count"):
        compile_validator(kind).dump(kind.model_construct())
    kind.count = property(lambda _: 2)
    assert compile_validator(kind).dump(kind(count=1)) == {"count": 2}


def test_an_exit_in_the_default_factory_of_a_plain_model_is_contained():
    class Leaving(pydantic.BaseModel):
        code: int = pydantic.Field(default_factory=lambda: sys.exit(3))

    with pytest.raises(ShapeError, match="it raised SystemExit"):
        compile_validator(Leaving).load({})
