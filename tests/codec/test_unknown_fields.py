"""Old code reads, changes and writes values of a newer version of their type."""

from __future__ import annotations

import copy
import dataclasses
import gc
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict

import pytest

from swimring.codec import KeepUnknown, ShapeError, compile_validator, decode, encode
from swimring.codec.values.unknown_fields import _table


@dataclass
class Line:
    product: str


@dataclass
class Order:
    lines: list[Line] = field(default_factory=list)
    main: Line | None = None


@dataclass
class Both:
    strict: Order
    kept: Annotated[Order, KeepUnknown]
    same: Annotated[Order, KeepUnknown()]


@dataclass(frozen=True)
class Frozen:
    number: int


@dataclass(slots=True)
class Slotted:
    number: int


class Movie(TypedDict):
    title: str
    year: NotRequired[int]


class Point(NamedTuple):
    x: int
    y: int = 0


NEW_ORDER: dict[str, Any] = {
    "lines": [{"product": "p", "discount": 5}, {"product": "q"}],
    "main": {"product": "r", "tags": ["new"]},
    "currency": "EUR",
}


@pytest.mark.parametrize(
    ("annotation", "wire", "loaded"),
    [
        (Order, NEW_ORDER, Order([Line("p"), Line("q")], Line("r"))),
        (Order | None, {"lines": [], "currency": "EUR"}, Order()),
        (dict[str, Line], {"a": {"product": "p", "discount": 5}}, {"a": Line("p")}),
        (Order | list[str], {"currency": "EUR"}, Order()),
        (Frozen, {"number": 1, "more": None}, Frozen(1)),
        (Movie, {"title": "t", "stars": 5}, {"title": "t"}),
        (list[Movie], [{"title": "t", "stars": 5}], [{"title": "t"}]),
    ],
)
def test_unknown_fields_are_ignored_and_written_again(annotation: Any, wire: Any, loaded: object) -> None:
    compiled = compile_validator(annotation, keep_unknown=True)
    value = compiled.load(decode(encode(wire)))
    assert value == loaded
    again = compiled.dump(value)
    assert {**_defaults(again), **again} == {**_defaults(again), **wire} if isinstance(wire, dict) else again == wire


def _defaults(wire: dict[str, Any]) -> dict[str, Any]:
    return {name: item for name, item in wire.items() if item in (None, [])}


@pytest.mark.parametrize(
    ("annotation", "wire", "loaded"),
    [(Slotted, {"number": 1, "more": 2}, Slotted(1)), (Point, [1, 2, 3], Point(1, 2))],
)
def test_types_without_weak_references_ignore_unknown_fields(annotation: Any, wire: Any, loaded: object) -> None:
    compiled = compile_validator(annotation, keep_unknown=True)
    assert compiled.load(wire) == loaded


def test_a_changed_object_keeps_its_unknown_fields() -> None:
    compiled = compile_validator(Order, keep_unknown=True)
    order = compiled.load(NEW_ORDER)
    order.lines[0].product = "changed"
    order.lines.append(Line("added"))
    written = compiled.dump(order)
    assert written["lines"] == [{"product": "changed", "discount": 5}, {"product": "q"}, {"product": "added"}]
    assert written["currency"] == "EUR"


def test_unknown_fields_are_no_part_of_the_object() -> None:
    order = compile_validator(Order, keep_unknown=True).load(NEW_ORDER)
    assert vars(order).keys() == {"lines", "main"}
    assert Order(**vars(order)) == order
    assert dataclasses.replace(order) == copy.deepcopy(order) == order


@pytest.mark.slow
def test_unknown_fields_are_freed_with_their_object() -> None:
    gc.collect()  # the objects of other tests
    before = len(_table)
    order = compile_validator(Order, keep_unknown=True).load(NEW_ORDER)
    assert len(_table) == before + 3
    del order
    gc.collect()
    assert len(_table) == before


@pytest.mark.parametrize(
    ("annotation", "wire"),
    [(Order, {"currency": "EUR"}), (Movie, {"title": "t", "yaer": 1}), (Point, [1, 2, 3]), (list[Line], [{"x": 1}])],
)
def test_arguments_with_unknown_fields_are_refused(annotation: Any, wire: object) -> None:
    with pytest.raises(ShapeError):
        compile_validator(annotation).load(wire)


def test_arguments_are_sent_without_unknown_fields() -> None:
    order = compile_validator(Order, keep_unknown=True).load(NEW_ORDER)
    assert compile_validator(Order).dump(order).keys() == {"lines", "main"}


def test_a_misspelt_name_in_a_typed_dict_is_refused_when_it_is_sent() -> None:
    with pytest.raises(ShapeError, match="yaer"):
        compile_validator(Movie, keep_unknown=True).dump({"title": "t", "yaer": 1})


def test_a_marked_annotation_keeps_unknown_fields_and_the_others_refuse_them() -> None:
    compiled = compile_validator(Both)
    with pytest.raises(ShapeError, match=r"^strict\."):
        compiled.load({"strict": NEW_ORDER, "kept": NEW_ORDER, "same": NEW_ORDER})
    wire = {"strict": {"lines": [], "main": None}, "kept": NEW_ORDER, "same": NEW_ORDER}
    assert compiled.dump(compiled.load(wire)) == wire
