"""Values of a type from their form in JSON."""

import math
from dataclasses import dataclass
from decimal import Decimal

import pytest

from swimring import LocalProtocolError, Serializer, upgrade
from swimring.codec import JsonReader, Schemas, ShapeError


@dataclass
class Receipt:
    amount: Decimal
    signature: bytes


def test_texts_become_the_decimals_and_bytes_that_the_type_has():
    assert Serializer(Receipt).from_json({"amount": "1.50", "signature": "00ff"}) == Receipt(Decimal("1.50"), b"\0\xff")


@pytest.mark.parametrize("value", [None, {"amount": "1,50", "signature": ""}, {"amount": 1, "signature": "", "x": 1}])
def test_json_that_does_not_fit_is_refused(value):
    with pytest.raises(LocalProtocolError, match="does not fit"):
        Serializer(Receipt).from_json(value)


@dataclass
class Row:
    count: int = 0
    share: float = 0.0
    price: Decimal | None = None


@upgrade(2, dict)
@dataclass
class Versioned:
    count: int = 0


@pytest.mark.parametrize(
    ("kind", "usual", "odd"),
    [
        (Row, {"count": 1, "share": 0.5}, {"price": 1.5}),
        (Row, {"count": 1}, {"share": math.inf}),
        (Row, {"count": 1}, {"share": "NaN"}),
        (Row, {"count": 1}, {"other": math.nan}),
        (Row | None, {"count": 1}, None),
        (Versioned, {"count": 1}, {}),
        (list[Row], [{"count": 1}] * 9, [{"price": "1"}]),
        (tuple[int, bytes], [1, None], [1, "00"]),
        (dict[bytes, int], {}, {"00": 1}),
        (dict[str, Decimal], {}, {"a": 1}),
    ],
)
def test_the_items_of_a_long_list_are_read_as_each_is_alone(kind, usual, odd):
    def read(lists):
        try:
            return repr([item for one in lists for item in reader.read(one)])
        except ShapeError as error:
            return error.found

    schemas = Schemas()
    reader, items = JsonReader(schemas.of(list[kind]), schemas.definitions, finite=True), [usual] * 20 + [odd]
    assert read([items]) == read([[item] for item in items])


def test_a_long_list_names_the_place_of_its_first_mistake_and_stays_as_it_was_sent():
    schemas, items = Schemas(), [{"price": "1.5"} for _ in range(20)]
    items[12] = items[15] = {"count": 1, "price": "1,5"}
    with pytest.raises(ShapeError) as caught:
        JsonReader(schemas.of(list[Row]), schemas.definitions).read(items)
    assert (caught.value.path, items[0]) == ((12, "price"), {"price": "1.5"})


def test_many_small_objects_that_need_no_conversion_are_not_read_one_by_one():
    schemas = Schemas()
    items = [[{"count": 1, "share": 0.5}, {}]] * 100
    assert JsonReader(schemas.of(list[list[Row]]), schemas.definitions).read(items) is items
