"""pydantic copies each TypedDict of a model. The copy is a plain dict, and keeps the keys of a newer version."""

import copy
import gc
import weakref
from typing import Annotated, NotRequired

import pydantic
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    PlainSerializer,
    PlainValidator,
    RootModel,
    create_model,
    with_config,
)
from typing_extensions import TypedDict

from swimring import Serializer
from swimring.codec import RESULT, compile_validator, decode, encode
from swimring.codec.values.unknown_fields import IDS_WITH_UNKNOWN
from swimring.ownership.working_state.memento import Memento
from swimring.service.keys.state_form import StateForm

pytestmark = pytest.mark.loses_data_on_purpose


class Line(TypedDict):
    item: str
    card: NotRequired[str]


NEW = {"item": "tea", "discount": 20}
PLACES = {
    "list": (list[Line], lambda line: [line], lambda lines: lines[0]),
    "tuple keys": (dict[tuple[int, int], Line], lambda line: {"[1, 2]": line}, lambda lines: lines[1, 2]),
    "list behind tuple keys": (
        dict[tuple[int, int], list[Line]],
        lambda line: {"[1, 2]": [line]},
        lambda lines: lines[1, 2][0],
    ),
    "tuple keys in a list": (
        list[dict[tuple[int, int], Line]],
        lambda line: [{"[1, 2]": line}],
        lambda lines: lines[0][1, 2],
    ),
}
REPLACE = getattr(copy, "replace", BaseModel.__replace__)
in_each_place = pytest.mark.parametrize(("hint", "wrap", "first"), PLACES.values(), ids=PLACES)


def load(hint, lines, **config):
    """Return the model that has read ``lines``, and a function that returns what it would store in their place."""
    serializer = Serializer(create_model("Cart", lines=hint, views=(int, 0), __config__=ConfigDict(**config)))
    cart = serializer.load(encode({"lines": lines, "views": 0}))
    return cart, lambda cart: decode(serializer.dump(cart))["lines"]


@in_each_place
@pytest.mark.parametrize("config", [{}, {"str_strip_whitespace": True}, {"extra": "allow"}, {"extra": "forbid"}])
def test_a_changed_dict_is_stored_with_its_new_key(hint, wrap, first, config):
    form = StateForm(create_model("Cart", lines=hint, __config__=ConfigDict(**config)), setting="carts")
    cart, unknown, _valid = form.open(encode({"lines": wrap(NEW)}))
    first(cart.lines)["item"] = "rum"
    expected = encode({"lines": wrap(NEW | {"item": "rum"})})
    assert form.dump(cart, unknown) == form.check(cart, unknown)[0] == expected
    assert type(first(cart.lines)) is dict


@in_each_place
@pytest.mark.parametrize("make_copy", [copy.copy, lambda cart: cart.model_copy(update={"views": 1}), REPLACE])
def test_a_shallow_copy_keeps_the_new_key_until_the_last_model_is_freed(hint, wrap, first, make_copy):
    cart, stored = load(hint, wrap(NEW))
    original = weakref.ref(cart)
    cart = make_copy(make_copy(cart))
    gc.collect()
    assert original() is None
    assert stored(cart) == wrap(NEW)

    line = first(cart.lines)
    assert line == {"item": "tea"}
    del cart
    assert id(line) not in IDS_WITH_UNKNOWN


@in_each_place
def test_a_dict_that_replaces_another_does_not_inherit_its_key_by_a_reused_id(hint, wrap, first):
    cart, stored = load(hint, wrap(NEW))
    number = id(first(cart.lines))
    cart = cart.model_copy(update={"lines": type(cart)(lines=type(cart.lines)()).lines})
    assert number not in map(id, [{"item": "tea"} for _ in range(100)])
    assert not stored(cart)


def test_a_root_model_and_its_copy_keep_the_new_key():
    serializer = Serializer(RootModel[dict[tuple[int, int], Line]])
    raw = encode({"[1, 2]": NEW})
    lines = serializer.load(raw).model_copy()
    assert serializer.dump(lines) == raw


class Child(BaseModel):
    _parent: object = None


class Branch(TypedDict):
    child: Child


class Tree(BaseModel):
    branches: list[Branch]


def test_a_model_to_which_its_dict_leads_back_is_freed():
    tree = Serializer(Tree).load(encode({"branches": [{"child": {}, "new": 1}]}))
    tree.branches[0]["child"]._parent = tree
    number, alive = id(tree.branches[0]), weakref.ref(tree)
    del tree
    gc.collect()
    assert alive() is None
    assert number not in IDS_WITH_UNKNOWN


class Cart(BaseModel, validate_assignment=True):
    lines: list[Line]
    views: int = 0


def test_the_model_behaves_as_one_without_a_new_key():
    cart, plain = Serializer(Cart).load(encode({"lines": [NEW]})), Cart(lines=[{"item": "tea"}])
    assert cart == plain == cart.model_copy(deep=True)
    assert repr(cart.model_fields_set) == repr(plain.model_fields_set)
    assert cart.model_dump_json(exclude_unset=True) == plain.model_dump_json(exclude_unset=True)
    assert type(copy.deepcopy(cart.model_fields_set)) is set
    assert type(cart.model_fields_set)(["views"]) == {"views"}  # as helpers rebuild any collection
    assert cart.model_copy(update={"views": 1}).model_fields_set == {"lines", "views"}
    assert cart.model_fields_set == {"lines"}


def test_a_rollback_happens_in_place_and_keeps_the_new_key():
    serializer = Serializer(Cart)
    raw = encode({"lines": [NEW], "views": 0})
    cart = serializer.load(raw)
    memento = Memento(cart)
    cart.views += 1
    cart.lines.clear()
    memento.put_back()
    assert serializer.dump(cart) == raw


def without_card(line):
    return {name: item for name, item in line.items() if name != "card"}


def in_each(change):
    return lambda lines: {place: change(line) for place, line in lines.items()}


@pytest.mark.parametrize(
    "hint",
    [
        Annotated[dict[tuple[int, int], Line], AfterValidator(in_each(without_card))],
        Annotated[dict[tuple[int, int], Line], BeforeValidator(in_each(without_card))],
        dict[tuple[int, int], Annotated[Line, AfterValidator(without_card)]],
    ],
)
def test_a_declared_key_that_a_validator_removes_stays_removed(hint):
    cart, stored = load(hint, {"[1, 2]": {"item": "tea", "card": "4242"}})
    assert stored(cart) == {"[1, 2]": {"item": "tea"}}


def test_an_entry_that_a_validator_removes_from_another_map_stays_removed():
    class Stock(TypedDict):
        counts: Annotated[dict[str, int], AfterValidator(lambda counts: {k: n for k, n in counts.items() if n})]

    cart, stored = load(dict[tuple[int, int], Stock], {"[1, 2]": {"counts": {"tea": 0}}})
    assert stored(cart) == {"[1, 2]": {"counts": {}}}


@pytest.mark.parametrize("old", [{"name": "tea"}, {"item": "", "name": "tea"}])
def test_a_validator_still_sees_and_renames_a_former_key(old):
    class Renamed(TypedDict, total=False):
        item: str

    rename = BeforeValidator(in_each(lambda line: {"item": line.get("name") or line["item"]}))
    cart, stored = load(Annotated[dict[tuple[int, int], Renamed], rename], {"[1, 2]": old})
    assert stored(cart) == {"[1, 2]": {"item": "tea"}}


def test_a_key_is_new_although_another_typed_dict_has_it():
    class Gift(TypedDict):
        item: str

    cart, stored = load(dict[tuple[int, int], tuple[Line, Gift]], {"[1, 2]": [{"item": "a", "card": "b"}] * 2})
    assert stored(cart) == {"[1, 2]": [{"item": "a", "card": "b"}] * 2}


def test_a_key_that_the_program_sees_can_be_deleted():
    @with_config(extra="allow")
    class Open(TypedDict):
        item: str

    cart, stored = load(dict[tuple[int, int], Open], {"[1, 2]": NEW})
    assert cart.lines[1, 2].pop("discount") == 20
    assert stored(cart) == {"[1, 2]": {"item": "tea"}}

    result = compile_validator(create_model("Cart", lines=dict[tuple[int, int], Line]), form=RESULT)
    cart = result.load({"lines": {"[1, 2]": NEW}})
    assert cart.lines[1, 2].pop("discount") == 20
    assert result.dump(cart) == {"lines": {"[1, 2]": {"item": "tea"}}}


def test_a_new_key_stays_in_a_part_that_only_the_serializers_of_pydantic_can_write():
    def parse(weight):
        return weight if isinstance(weight, range) else range(int(weight.removesuffix("kg")))

    class Parcel(TypedDict):
        weight: Annotated[range, PlainValidator(parse), PlainSerializer(lambda weight: f"{weight.stop}kg")]

    lines = {"[1, 2]": {"weight": "2kg", "discount": 20}}
    cart, stored = load(dict[tuple[int, int], Parcel], lines)
    assert list(stored(cart).values()) == list(lines.values())


def test_new_keys_stay_both_inside_and_beside_an_inner_model():
    lines = {"[1, 2]": [NEW, {"lines": [NEW], "views": 1}]}
    cart, stored = load(dict[tuple[int, int], tuple[Line, Cart]], lines)
    assert stored(cart) == lines


def test_a_new_key_does_not_change_the_digest():
    serializer = Serializer(create_model("Cart", lines=dict[tuple[int, int], Line]))
    new, old = (serializer.load(encode({"lines": {"[1, 2]": line}})) for line in (NEW, {"item": "tea"}))
    assert serializer.digest(new) == serializer.digest(old)


def test_a_dataclass_of_pydantic_frees_its_dicts():
    @pydantic.dataclasses.dataclass
    class Order:
        lines: dict[tuple[int, int], Line]

    serializer = Serializer(Order)
    raw = encode({"lines": {"[1, 2]": NEW}})
    order = serializer.load(raw)
    assert serializer.dump(order) == raw
    line = order.lines[1, 2]
    del order
    assert id(line) not in IDS_WITH_UNKNOWN


class Checked(BaseModel, revalidate_instances="always"):
    lines: list[Line]


class CheckedTwice(BaseModel, revalidate_instances="always"):
    cart: Checked


@pydantic.dataclasses.dataclass(config=ConfigDict(revalidate_instances="always"))
class CheckedOrder:
    lines: list[Line]

    def __post_init__(self):
        self._itself = self


CHECKED = {"lines": [NEW], "coupon": "spring"}


@pytest.mark.parametrize(
    ("hint", "wire"),
    [
        (Checked, CHECKED),
        (Checked | None, CHECKED),
        (CheckedOrder, CHECKED),
        (CheckedTwice, {"cart": CHECKED, "note": 1}),
        (list[Checked], [CHECKED, {"lines": []}]),
        (dict[tuple[int, int], Checked], {"[1, 2]": CHECKED}),
    ],
)
def test_an_object_that_pydantic_validates_again_keeps_its_new_fields(hint, wire):
    form = StateForm(create_model("Shop", held=hint), setting="shops")
    shop, unknown, _valid = form.open(encode({"held": wire}))
    assert form.dump(shop, unknown) == form.check(shop, unknown)[0]
    assert decode(form.dump(shop, unknown))["held"] == wire


def test_an_object_that_a_validator_replaces_passes_on_no_new_field():
    cart, stored = load(Annotated[Checked, AfterValidator(lambda _: Checked(lines=[]))], CHECKED)
    assert "coupon" not in stored(cart)
