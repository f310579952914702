"""A constructor that converts inner objects in place is refused or set back. Other constructors work as ever."""

import math
from dataclasses import dataclass, field, make_dataclass
from itertools import count, product
from typing import Annotated, Any

import attrs
import pytest
from pydantic import AfterValidator, BaseModel, Field, PrivateAttr, RootModel, create_model, model_validator

from swimring import LocalProtocolError, Serializer
from swimring.codec import RESULT, STORED, WEB_INPUT, Form, ShapeError, compile_validator, decode, encode
from swimring.service.keys.state_form import StateForm


@dataclass
class Line:
    cents: int


def dataclass_with(hook, hint=list[Line]):
    return make_dataclass("Order", [("lines", hint)], namespace={"__post_init__": hook})


def model_with(hook):
    validator = model_validator(mode="after")(lambda self: hook(self) or self)
    return create_model("Order", lines=list[Line], __validators__={"hook": validator})


def attrs_with(hook):
    return attrs.define(type("Order", (), {"__annotations__": {"lines": list[Line]}, "__attrs_post_init__": hook}))


def taxed(lines):
    for line in lines:
        line.cents = line.cents * 120 // 100
    return lines


def tax_in_place(order):
    taxed(order.lines)


def tax_anew(order):
    order.lines = [Line(line.cents * 120 // 100) for line in order.lines]


def through(value, form=STORED):
    validator = compile_validator(type(value), form=form)
    return validator.load(decode(encode(validator.dump(value))))


each_style = pytest.mark.parametrize("define", [dataclass_with, model_with, attrs_with])
each_form = pytest.mark.parametrize("form", [Form(), RESULT, STORED], ids=["argument", "result", "stored"])


def assert_converted_once(order, form):
    """A result comes back equal. Any other value is refused, with the remedy."""
    if form is RESULT:
        assert through(order, form) == order
    else:
        with pytest.raises(ShapeError, match=r"lines.* converts in place .* assigns new objects"):
            through(order, form)


@each_style
@each_form
def test_a_conversion_in_place_applies_once_or_is_refused(define, form):
    order = define(tax_in_place)(lines=[Line(1000)])
    assert_converted_once(order, form)
    assert order.lines == [Line(1200)]


@each_style
@each_form
def test_new_objects_are_converted_once(define, form, caplog):
    assert through(through(define(tax_anew)(lines=[Line(1000)]), form), form).lines == [Line(1200)]
    assert not caplog.records


@each_style
def test_the_write_of_a_state_is_refused_also_after_many_empty_ones_unless_it_is_in_memory(define):
    kind = define(tax_in_place)
    states = StateForm(kind, setting="orders")
    for _ in range(20):
        states.check(kind(lines=[]), ())
    with pytest.raises(LocalProtocolError, match="converts in place"):
        states.check(kind(lines=[Line(1000)]), ())
    in_memory = StateForm(kind, setting="orders", in_memory=True)
    assert in_memory.open(in_memory.dump(kind(lines=[Line(1000)])))[0].lines == [Line(1200)]


@each_style
def test_a_state_that_is_stored_already_opens_as_it_was_written(define):
    raw = encode({"lines": [{"cents": 1200}]})
    assert StateForm(define(tax_in_place), setting="orders").open(raw)[0].lines == [Line(1200)]


@pytest.mark.parametrize(
    ("hint", "wire", "change"),
    [
        (Line | None, {"cents": 10}, lambda line: taxed([line])),
        (dict[str, tuple[Line]], {"a": [{"cents": 10}]}, lambda lines: taxed(lines["a"])),
        (list[list[int]], [[1]], lambda rows: rows[0].append(0)),
        (Any, [{"a": 1}], lambda rows: rows[0].update(a=rows[0]["a"] + 1)),
    ],
)
def test_a_change_is_set_back_at_any_depth_and_beside_unknown_fields(hint, wire, change):
    serializer = Serializer(dataclass_with(lambda order: change(order.lines), hint))
    assert serializer.load(encode({"lines": wire, "new": 1})).lines == Serializer(hint).load(encode(wire))


def test_the_validator_of_a_field_or_a_root_is_watched():
    hint = Annotated[list[Line], AfterValidator(taxed)]
    assert through(create_model("Order", lines=hint)(lines=[Line(10)]), RESULT).lines == [Line(12)]
    assert through(create_model("Lines", __base__=RootModel[hint])([Line(10)]), RESULT).root == [Line(12)]


def test_a_conversion_that_begins_late_is_found_by_the_sample_and_then_always():
    load = compile_validator(dataclass_with(tax_in_place), form=RESULT).load
    loaded = [load({"lines": [{"cents": cents}]}).lines for cents in [0] * 20 + [10] * 400]
    assert loaded[8 + 127 :] == [[Line(10)]] * (420 - 8 - 127)


@each_form
@pytest.mark.parametrize("takes_lines_once", [False, True])
def test_an_order_may_number_and_adopt_its_lines(form, takes_lines_once, caplog):
    def adopt(order):
        for number, line in enumerate(order.lines):
            assert not (takes_lines_once and hasattr(line, "order"))
            line.order, line.cents = order, number

    order = dataclass_with(adopt)([Line(0), Line(0)])
    del order.lines[0]
    back = through(order, form)
    assert back.lines == [Line(0)]
    assert back.lines[0].order is back
    assert not caplog.records


@pytest.mark.parametrize(
    ("hint", "wire"),
    [(Line, {"cents": 0}), (make_dataclass("Line", [("cents", int, -1)]), {}), (dict[str, int], {})],
)
def test_a_constructor_that_fills_in_ids_runs_once_and_skips_none(hint, wire):
    ids = count(1)
    orders = []

    def register(order):
        orders.append(order)
        for line in order.lines:
            fields = line if isinstance(line, dict) else vars(line)
            if fields.get("cents", 0) <= 0:
                fields["cents"] = next(ids)

    load = compile_validator(dataclass_with(register, list[hint])).load
    assert [load({"lines": [dict(wire)]}) for _ in range(3)] == orders
    assert next(ids) == 4


def test_a_constructor_that_converts_and_fills_in_ids_skips_none_and_is_found_at_the_next_load():
    ids = count(1)

    def prepare(order):
        for line in order.lines:
            line["cents"] *= 2
            line["id"] = line.get("id") or next(ids)

    load = compile_validator(dataclass_with(prepare, list[dict[str, int]])).load
    lines = load({"lines": [{"cents": 5}]}).lines
    with pytest.raises(ShapeError, match="converts in place"):
        load({"lines": lines})
    assert next(ids) == 2


@pytest.mark.parametrize("source", ["__post_init__", "factory", "hidden field", "inner factory"])
def test_an_argument_that_normalises_its_lines_skips_no_ids(source, caplog):
    draw = count(1).__next__

    @dataclass
    class Item:
        code: str
        id: int = field(default_factory=draw if source == "inner factory" else int)

    @dataclass
    class Invoice:
        items: list[Item]
        id: int = field(
            init=source != "hidden field", default_factory=draw if source in {"factory", "hidden field"} else int
        )

        def __post_init__(self):
            self.id = self.id or self.items[0].id or draw()
            for item in self.items:
                item.code = item.code.upper()

    load = compile_validator(Invoice).load
    assert [load({"items": [{"code": "tea"}]}).id for _ in range(3)] == [1, 2, 3]
    assert not caplog.records


@pytest.mark.parametrize("holder_in", [lambda order: order, lambda order: order.lines[0]], ids=["outer", "inner"])
def test_an_argument_with_its_id_in_a_plain_attribute_skips_none(holder_in):
    ids = count(1)

    def prepare(order):
        order.lines[0].cents = abs(order.lines[0].cents)
        holder_in(order).id = next(ids)

    load = compile_validator(dataclass_with(prepare)).load
    assert [holder_in(load({"lines": [{"cents": -5}]})).id for _ in range(3)] == [1, 2, 3]


@pytest.mark.parametrize(
    ("fields", "namespace"), [([("id", int, 0)], {}), ([], {"__slots__": ("lines", "id")})], ids=["field", "slot"]
)
def test_an_argument_that_draws_its_id_in_each_run_skips_none(fields, namespace):
    ids = count(1)

    def prepare(order):
        order.lines[0].cents = abs(order.lines[0].cents)
        order.id = next(ids)

    kind = make_dataclass("Order", [("lines", list[Line]), *fields], namespace={"__post_init__": prepare, **namespace})
    load = compile_validator(kind).load
    assert [load({"lines": [{"cents": -5}]}).id for _ in range(3)] == [1, 2, 3]


@each_form
@pytest.mark.parametrize("assign", [setattr, object.__setattr__])
def test_an_order_with_a_computed_total_and_unused_defaults_is_found(form, assign):
    def prepare(order):
        assign(order, "total", sum(line.cents for line in taxed(order.lines)))

    class Model(model_with(prepare)):
        total: int = 0
        currency: str = "EUR"
        tags: list[str] = Field(default_factory=list)

    fields = [("lines", list[Line]), ("total", int, 0), ("currency", str, "EUR")]
    for kind in Model, make_dataclass("Order", fields, namespace={"__post_init__": prepare}, slots=True):
        assert_converted_once(kind(lines=[Line(1000)]), form)


def test_a_model_with_its_id_in_a_private_attribute_is_tried_as_a_result_but_not_as_an_argument():
    class Order(model_with(tax_in_place)):
        _id: int = PrivateAttr(default_factory=count(1).__next__)

    validator = compile_validator(Order)
    assert [validator.load({"lines": [{"cents": 5}]})._id for _ in range(3)] == [1, 2, 3]
    validator.dump(Order(lines=[Line(1000)]))  # the object takes 4, and the writer's read-back takes 5
    order = Order(lines=[Line(1000)])
    assert order._id == 6
    assert_converted_once(order, RESULT)


@pytest.mark.parametrize("form", [RESULT, STORED])
def test_a_class_with_a_hidden_field_is_found_as_a_result_or_a_state(form):
    fields = [("lines", list[Line]), ("total", int, field(init=False, default=0))]
    kind = make_dataclass("Order", fields, namespace={"__post_init__": tax_in_place})
    assert_converted_once(kind([Line(1000)]), form)


def test_a_conversion_of_a_long_list_is_found():
    assert_converted_once(dataclass_with(tax_in_place)([Line(1000) for _ in range(500)]), STORED)


def test_inner_models_keep_their_link_to_the_parent():
    class Child(BaseModel):
        _parent: "Parent | None" = None

    class Parent(BaseModel):
        children: list[Child]

        def model_post_init(self, _context):
            self.children[0]._parent = self

    back = through(Parent(children=[Child()]))
    assert back.children[0]._parent is back


@pytest.mark.parametrize(
    ("define", "form"), [*product([model_with, attrs_with], [Form(), WEB_INPUT]), (dataclass_with, WEB_INPUT)]
)
def test_plain_input_is_converted_once(define, form):
    assert compile_validator(define(tax_in_place), form=form).load({"lines": [{"cents": 1000}]}).lines == [Line(1200)]


@each_style
@each_form
def test_a_change_of_the_list_itself_is_set_back(define, form, caplog):
    for change in list.reverse, lambda lines: lines.append(Line(0)):
        order = define(lambda order, *, change=change: change(order.lines))(lines=[Line(1), Line(2)])
        assert through(order, form) == order
    assert not caplog.records


@pytest.mark.parametrize(
    ("hint", "item", "normalize"),
    [
        (float, math.nan, abs),
        (list[float], [1.0, math.nan], lambda values: [*map(abs, values)]),
        (dict[str, float], {"roof": math.nan}, lambda values: {"roof": abs(values["roof"])}),
    ],
)
def test_a_nan_that_replaces_a_nan_is_no_change(hint, item, normalize, caplog):
    def normalize_inner(outer):
        outer.lines.value = normalize(outer.lines.value)

    def normalize_own(outer):
        outer.lines = normalize(outer.lines)

    inner = make_dataclass("Reading", [("value", hint)])
    through(dataclass_with(normalize_inner, inner)(inner(item)))
    earlier = make_dataclass("Order", [("lines", hint)])
    Serializer(dataclass_with(normalize_own, hint)).load(Serializer(earlier).dump(earlier(item)))
    assert not caplog.records
