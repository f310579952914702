"""`swimring.upgrade`: the three deploys of a changed class, in each form of a value."""

import enum
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from typing import Annotated, Generic, Literal, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import jsonschema
import pydantic
import pytest
from pydantic import BaseModel, RootModel

from swimring import (
    ConfigError,
    KeepUnknown,
    LocalProtocolError,
    RemoteProtocolError,
    Serializer,
    Service,
    Stored,
    upgrade,
)
from swimring.codec import (
    INCOMING_ITEM,
    RESULT,
    STORED,
    Form,
    Schemas,
    ShapeError,
    compile_validator,
    decode,
    encode,
    from_json,
    register,
)
from swimring.codec.classes.structs import upgrade_versions
from swimring.recipes import Sets, SortedSets
from swimring.service import StateForm
from tests.support.values.stored_values import Cents, Hashed, digest, read, received, sent, warnings, written

T = TypeVar("T")
MAKERS = {
    "dataclass": lambda name: make_dataclass("Wallet", [(name, int, 0)]),
    "slots": lambda name: make_dataclass("Wallet", [(name, int, 0)], slots=True),
    "attrs": lambda name: attrs.make_class("Wallet", {name: attrs.field(type=int, default=0)}),
    "model": lambda name: pydantic.create_model("Wallet", **{name: (int, 0)}),
    "open model": lambda name: pydantic.create_model("Wallet", __config__={"extra": "allow"}, **{name: (int, 0)}),
    "lenient model": lambda name: pydantic.create_model("Wallet", __config__={"extra": "ignore"}, **{name: (int, 0)}),
    "pydantic dataclass": lambda name: pydantic.dataclasses.dataclass(make_dataclass("Wallet", [(name, int, 0)])),
}
FORMS = {"argument": Form(), "result": RESULT, "item": INCOMING_ITEM, "stored": STORED}


def to_cents(old):
    old["cents"] = old.pop("euros", 0) * 100
    return old


def to_euros(new):
    new["euros"] = new.pop("cents", 0) // 100
    return new


def deploys(make=MAKERS["dataclass"]):
    """Return the class of each deploy: euros; cents that are written as euros; cents."""
    return make("euros"), upgrade(2, to_cents, down=to_euros)(make("cents")), upgrade(2, to_cents)(make("cents"))


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
def test_neighbouring_deploys_read_each_other_and_the_first_refuses_the_last(make, form):
    first, second, third = deploys(make)
    values = [first(euros=12), second(cents=1200), third(cents=1200)]
    validators = [compile_validator(type(value), form=form) for value in values]
    wires = [validator.dump(value) for validator, value in zip(validators, values, strict=True)]
    assert wires == [{"euros": 12}, {"euros": 12}, {"cents": 1200, "$upgraded": 2}]
    for reader, writer in (0, 1), (1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2):
        assert validators[reader].load(wires[writer]) == values[reader]
    assert wires[0] == {"euros": 12}, "an upgrade changes a copy"
    with pytest.raises(ShapeError, match=r"\$upgraded: found int 2|cents: found an unknown name"):
        validators[0].load(wires[2])


@pytest.mark.parametrize("mark", [Stored, KeepUnknown])
def test_a_marked_parameter_has_versions_too(mark):
    first, second, third = deploys()
    assert received(Annotated[third, mark], {"euros": 2}) == third(200)
    assert sent(second(200), Annotated[second, mark]) == {"euros": 2}
    with pytest.raises(ShapeError, match="at most 1"):
        received(Annotated[first, mark], sent(third(200)))


def test_upgrades_stack_and_the_newest_version_without_down_is_written():
    @upgrade(4, lambda old: {"d": old["c"]}, down=lambda new: {"c": new["d"]})
    @upgrade(3, lambda old: {"c": old["b"] * 10}, down=lambda new: {"b": new["c"] // 10})
    @upgrade(2, lambda old: {"b": old["a"] + 1})
    @dataclass
    class Counter:
        d: int

    assert written(Counter(20)) == {"b": 2, "$upgraded": 2}
    for stored in {"a": 1}, {"b": 2, "$upgraded": 2}, {"c": 20, "$upgraded": 3}, {"d": 20, "$upgraded": 4}:
        assert read(Counter, stored) == Counter(20)


@pytest.mark.parametrize("version", [3, 0, -1, True, "2", 2.0, None])
def test_a_version_that_the_class_does_not_have_is_refused(version):
    with pytest.raises(RemoteProtocolError, match=r"\$upgraded.*at most 2, the version of Wallet"):
        read(deploys()[2], {"cents": 1, "$upgraded": version})


def test_a_typed_dict_refuses_a_later_version():
    with pytest.raises(RemoteProtocolError, match="at most 1"):
        read(TypedDict("Wallet", {"euros": int}, total=False), {"cents": 1, "$upgraded": 2})


@pytest.mark.parametrize(
    ("up", "text"),
    [
        (lambda old: {"cents": old["dollars"]}, "up of version 2 of Wallet raises KeyError for 'dollars'"),
        (lambda old: {"cents": int(old["euros"])}, "raises ValueError,"),
        (lambda _old: sys.exit(), "raises SystemExit"),
        (lambda old: old.update(cents=1), "returns NoneType and no dict"),
        (lambda old: {"cents": len(old) / 2}, "cents: found float"),
    ],
)
def test_a_failing_upgrade_is_refused_without_the_value(up, text):
    with pytest.raises(RemoteProtocolError, match=text) as refused:
        read(upgrade(2, up)(MAKERS["dataclass"]("cents")), {"euros": "a secret"})
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
def test_a_writer_refuses_a_value_that_down_and_up_do_not_restore(make, form):
    _, second, _ = deploys(make)
    with pytest.raises(ShapeError, match="cents: found int 150, which down and up do not restore"):
        compile_validator(second, form=form).dump(second(cents=150))


def test_a_value_that_comes_back_as_another_type_is_not_restored():
    kind = upgrade(2, to_cents, down=lambda new: {"euros": new["cents"] / 100})(MAKERS["dataclass"]("cents"))
    with pytest.raises(LocalProtocolError, match="down and up turn into float"):
        written(kind(150))


def test_down_may_drop_a_field_while_it_has_its_default():
    @upgrade(2, dict, down=lambda new: {"name": new["name"]})
    @dataclass
    class Person:
        name: str
        nick: str = ""

    assert written(Person("Ada")) == {"name": "Ada"}
    with pytest.raises(LocalProtocolError, match="nick"):
        written(Person("Ada", "countess"))


@pytest.mark.parametrize("outer", ["dataclass", "model"])
def test_upgrades_apply_inside_other_values_and_pydantic_cannot_skip_them(outer):
    _, _, wallet = deploys(MAKERS["model"])
    hint = dict[str, list[wallet | None]]
    bank = make_dataclass("Bank", [("all", hint)]) if outer == "dataclass" else pydantic.create_model("Bank", all=hint)
    assert read(bank, {"all": {"a": [{"euros": 2}]}}).all == {"a": [wallet(cents=200)]}
    for wrong in {"euros": None}, {"cents": 1, "$upgraded": 3}:
        with pytest.raises(RemoteProtocolError, match=r"all.a\[1\]"):
            read(bank, {"all": {"a": [{"euros": 2}, wrong]}})


def test_an_outer_upgrade_moves_a_value_that_has_upgrades_of_its_own():
    _, second, third = deploys()

    def person(wallet):
        rename = upgrade(2, lambda old: {"purse": old["wallet"]}, down=lambda new: {"wallet": new["purse"]})
        return rename(make_dataclass("Person", [("purse", wallet)]))

    assert written(person(second)(second(200))) == {"wallet": {"euros": 2}}
    assert written(person(third)(third(200))) == {"wallet": {"cents": 200, "$upgraded": 2}}
    assert read(person(third), {"wallet": {"euros": 2}}).purse == third(200)


def test_generic_recursive_and_derived_classes_have_the_upgrades():
    @upgrade(2, lambda old: {"items": old["rows"]})
    class Page(BaseModel, Generic[T]):
        items: list[T]

    @upgrade(2, lambda old: {"children": old["kids"]})
    class Tree(BaseModel):
        children: list["Tree"]

    @dataclass
    class Purse(deploys()[2]):
        colour: str = "red"

    assert read(Page[int], {"rows": [1]}).items == [1]
    assert read(Tree, {"kids": [{"kids": []}]}) == Tree(children=[Tree(children=[])])
    assert read(Purse, {"euros": 1}) == Purse(100)
    assert upgrade_versions(dict[str, Page[Tree] | None]) == (("Page[" + Tree.__qualname__ + "]", 2), ("Tree", 2))


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_renamed_field_is_not_hashed_again_in_either_direction(form, caplog):
    class Old(BaseModel):
        password: Hashed

    @upgrade(2, lambda old: {"secret": old["password"]}, down=lambda new: {"password": new["secret"]})
    class New(BaseModel):
        secret: Hashed

    old, new = compile_validator(Old, form=form), compile_validator(New, form=form)
    assert new.load(old.dump(Old(password="tulip"))).secret == digest("tulip")
    assert old.load(new.dump(New(secret="tulip"))).password == digest("tulip")
    assert received(New, {"password": "tulip"}).secret == digest("tulip")
    assert warnings(caplog) == []


def test_a_value_that_an_upgrade_has_converted_is_kept_without_a_warning(caplog):
    @upgrade(2, lambda old: {**old, "price": old["price"] * 100})
    class Item(BaseModel):
        price: Cents
        tax: Cents

    assert vars(read(Item, {"price": 12, "tax": 3})) == {"price": 1200, "tax": 3}
    assert warnings(caplog) == [("field.kept", "Item.tax")]


def test_a_state_keeps_the_unknown_fields_but_not_the_renamed_one():
    form = StateForm(deploys(MAKERS["slots"])[2], setting="wallets")
    again = form.dump(*form.restore(encode({"euros": 2, "newer": 1})))
    assert decode(again) == {"cents": 200, "$upgraded": 2, "newer": 1}


def test_a_renamed_datetime_keeps_its_zone_and_a_hidden_field_its_value():
    def rename(old, new):
        return lambda fields: {new if name == old else name: value for name, value in fields.items()}

    @upgrade(2, rename("at", "start"), down=rename("start", "at"))
    @dataclass
    class Meeting:
        start: datetime
        seen: int = field(default=0, init=False)

    meeting = Meeting(datetime(2026, 3, 28, 9, tzinfo=ZoneInfo("Europe/Paris")))
    meeting.seen = 3
    stored = written(meeting)
    assert stored == {"at": meeting.start, "seen": 3, "$zones": {"at": "Europe/Paris"}}
    assert (read(Meeting, stored).start.tzinfo, read(Meeting, stored).seen) == (meeting.start.tzinfo, 3)


# --------------------------------------------------------------------------------------------------------------- unions


class Card(BaseModel):
    kind: Literal["card"] = "card"
    number: str = ""


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_member_of_a_union_may_change_its_fields_and_its_tag(form):
    def retag(old, new, change):
        return lambda fields: {**change(fields), "kind": {old: new}[fields["kind"]]}

    @upgrade(2, retag("coins", "cash", to_cents), down=retag("cash", "coins", to_euros))
    class Cash(BaseModel):
        kind: Literal["cash"] = "cash"
        cents: int = 0

    union = compile_validator(Card | Cash, form=form)
    assert union.dump(Cash(cents=200)) == {"kind": "coins", "euros": 2}
    for value in Cash(cents=200), Card(number="1"):
        assert union.load(union.dump(value)) == value
    with pytest.raises(ShapeError, match="'card' or 'cash'"):
        union.load({"kind": "cheque"})


def test_a_value_that_down_gives_the_tag_of_another_member_is_refused():
    @upgrade(2, lambda old: {**old, "kind": "cash"}, down=lambda new: {**new, "kind": "card"})
    class Cash(BaseModel):
        kind: Literal["cash"] = "cash"

    with pytest.raises(LocalProtocolError, match="another member"):
        written(Cash(), Card | Cash)


def test_members_without_tags_are_told_apart_by_their_upgraded_fields():
    class Note(BaseModel):
        text: str = ""

    wallet = upgrade(2, lambda old: {"cents": old["euros"] * 100})(MAKERS["model"]("cents"))
    holder = pydantic.create_model("Holder", held=Note | wallet)
    assert read(holder, {"held": {"euros": 2}}).held == wallet(cents=200)
    assert read(holder, {"held": {"text": "a"}}).held == Note(text="a")


# --------------------------------------------------------------------------------------------------------- declarations


def test_a_wrong_declaration_is_refused():
    for wrong, text in [
        (upgrade(3, dict), "version 2"),
        (upgrade(1, dict), "version 2"),
        (lambda kind: upgrade(2, dict)(upgrade(2, dict)(kind)), "version 3"),
        (lambda kind: upgrade(3, dict)(upgrade(2, dict, down=dict)(kind)), "without down"),
        (upgrade(2, {"a": "b"}), "a function"),
    ]:
        with pytest.raises(ConfigError, match=text):
            wrong(make_dataclass("Empty", []))


@pytest.mark.parametrize(
    "kind",
    [RootModel[int], TypedDict("Map", {"a": int}), NamedTuple("Pair", [("a", int)]), enum.Enum("Colour", "red"), len],
)
def test_a_type_that_cannot_carry_a_version_has_no_upgrades(kind):
    with pytest.raises(ConfigError, match="a dataclass, an attrs class or a model"):
        upgrade(2, dict)(kind)


def test_members_of_sets_registered_types_and_plain_errors_have_no_upgrades():
    member = upgrade(2, dict)(make_dataclass("Member", [], frozen=True))
    for declare in Sets, SortedSets:
        with pytest.raises(ConfigError, match="a member of Sets"):
            declare("members", tuple[member, int], replicas=1)
    register(member, dump=vars, load=lambda _fields: member())
    with pytest.raises(ConfigError, match="a registered type"):
        Serializer(member)
    with pytest.raises(ConfigError, match="an error with upgrades is a dataclass"):
        Service("shop", errors=[upgrade(2, dict)(type("Refused", (Exception,), {}))])


def test_the_versions_of_an_annotation_include_nested_classes_and_ignore_down():
    first, second, third = deploys()
    assert upgrade_versions(list[first]) == ()
    for wallet in second, third:
        bank = upgrade(3, dict)(upgrade(2, dict)(make_dataclass("Bank", [("all", dict[str, wallet | None])])))
        assert upgrade_versions(bank) == (("Bank", 3), ("Wallet", 2))


def test_the_schema_has_all_versions_and_json_of_a_person_is_of_the_present_one():
    _, second, third = deploys()
    for kind in second, third:
        schemas = Schemas()
        schema = schemas.of(kind)
        validator = jsonschema.Draft202012Validator({**schema, "$defs": schemas.definitions})
        assert validator.is_valid(sent(kind(200)))
        assert not validator.is_valid({"cents": "x", "$upgraded": 2})
        assert not validator.is_valid({"cents": 1, "$upgraded": 3})
        for given in {"cents": 200}, {"euros": 2, "$upgraded": 1}:
            assert received(kind, from_json(given, schema, schemas.definitions)) == kind(200)


# -------------------------------------------------------------------------------------------------------------- digests


def test_a_digest_ignores_order_defaults_and_down():
    def digest_of(value, kind=None):
        return Serializer(kind or type(value)).digest(value)

    assert list({1, 9}) != list({9, 1})
    assert digest_of({1, 9}, set[int]) == digest_of({9, 1}, set[int]) != digest_of({1}, set[int])
    assert digest_of({"a": {1, 9}, "b": 2}, object) == digest_of({"b": 2, "a": {9, 1}}, object)
    assert digest_of([1, 9], list[int]) != digest_of([9, 1], list[int])
    narrow = make_dataclass("Order", [("item", str)])
    wide = make_dataclass("Order", [("item", str), ("count", int, 1), ("seen", int, field(default=0, init=False))])
    assert digest_of(narrow("tea")) == digest_of(wide("tea")) != digest_of(wide("tea", 2))
    assert digest_of(narrow("tea")).hex() == "32c49bce9ddd211537e7927085e9669f"

    first, second, third = deploys()
    stored = Serializer(first).dump(first(12))
    assert digest_of(Serializer(third).load(stored)) == digest_of(third(1200)) == digest_of(second(1200))
    assert digest_of(second(150)) != digest_of(second(100))
    assert Serializer(list[first]).has_classes
    assert not Serializer(dict[str, int]).has_classes
