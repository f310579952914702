"""Tuples, zones and members of unions come back as they were stored, or a warning says that they do not."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from zoneinfo import ZoneInfo

import attrs
import pytest
import typing_extensions
from pydantic import AfterValidator, BaseModel, BeforeValidator, create_model, field_validator, model_validator

from swimring import ConfigError, LocalProtocolError, Serializer, upgrade
from swimring.codec import RESULT, ShapeError, collecting_warnings, compile_validator, decode, encode
from swimring.codec.values.unknown_fields import IDS_WITH_UNKNOWN
from swimring.service.keys.state_form import StateForm

T = TypeVar("T")
NINE = datetime(2026, 3, 25, 9, tzinfo=ZoneInfo("Europe/Paris"))


def stored_again(kind, value):
    serializer = Serializer(kind)
    return serializer.load(serializer.dump(value))


@dataclass(frozen=True)
class Route:
    stops: Sequence[str]
    notes: list[str] = field(default_factory=list, compare=False)


class Leg(NamedTuple):
    stops: Sequence[str]


@pytest.mark.parametrize(
    ("kind", "members"),
    [
        (set, {(1, 2), "a"}),
        (frozenset[Any], frozenset({(1, (2, frozenset({"c"})))})),
        (set[tuple], {((0, 0), (1, 1))}),
        (set[Route], {Route(("a", "b"))}),
        (set[Leg], {Leg(("a",))}),
        (set, {(number, 0) for number in range(3000)}),
    ],
)
def test_the_members_of_a_set_keep_their_tuples(kind, members):
    assert stored_again(kind, members) == members
    result = compile_validator(kind, form=RESULT)
    assert result.load(decode(encode(result.dump(members)))) == members


def test_a_member_keeps_the_list_that_its_hash_does_not_see():
    [route] = stored_again(set[Route], {Route(("a",), ["late"])})
    assert route.notes == ["late"]


def test_a_caller_cannot_put_a_list_into_a_set():
    with pytest.raises(ShapeError, match="hashable"):
        compile_validator(set).load([["a"]])


def test_a_list_of_pairs_beside_a_set_stays_a_list():
    board = create_model("Board", cells=set | list)
    assert stored_again(board, board(cells=[[1, 2], [1, 2]])).cells == [[1, 2], [1, 2]]


def to_points(cells):
    return {complex(*cell) for cell in cells} if isinstance(cells, list) else cells


class ByField(BaseModel):
    cells: set
    parse = field_validator("cells", mode="before")(to_points)


class ByAnnotation(BaseModel):
    cells: Annotated[set, BeforeValidator(to_points)]


class ByModel(BaseModel):
    cells: set

    @model_validator(mode="before")
    @classmethod
    def parse(cls, fields):
        return {"cells": to_points(fields["cells"])}


@pytest.mark.parametrize("model", [ByField, ByAnnotation, ByModel])
def test_a_validator_that_rebuilds_the_members_still_gets_the_list(model):
    assert Serializer(model).load(encode({"cells": [[1, 2]]})).cells == {1 + 2j}


@attrs.frozen
class Converting:
    rows: Sequence[str] = attrs.field(converter=tuple)


@dataclass(frozen=True)
class Nested:
    rows: Mapping[str, Sequence[Sequence[int]]]

    def __post_init__(self):
        object.__setattr__(self, "rows", {name: tuple(map(tuple, rows)) for name, rows in self.rows.items()})


@attrs.frozen
class Doubling:
    rows: Sequence[int] = attrs.field(converter=lambda rows: tuple(2 * row for row in rows))


class Validated(BaseModel, frozen=True):
    rows: Annotated[Sequence[str], AfterValidator(tuple)]


@pytest.mark.parametrize("value", [Converting(["a"]), Nested({"a": [[1]]}), Doubling([1]), Validated(rows=["a"])])
def test_a_frozen_object_keeps_the_tuples_that_its_constructor_makes(value):
    assert stored_again(type(value), value) == value
    for validator in compile_validator(type(value)), compile_validator(type(value), form=RESULT):
        assert validator.load(decode(encode(validator.dump(value)))) == value


def test_the_note_of_an_earlier_release_does_not_undo_the_tuple():
    assert Serializer(Converting).load(encode({"rows": ["a"], "$as_is": ["rows"]})).rows == ("a",)


def test_a_mutable_object_keeps_the_list_that_it_was_given_later():
    @dataclass
    class Post:
        tags: Sequence[str]

        def __post_init__(self):
            self.tags = tuple(self.tags)

    post = Post([])
    post.tags = ["a"]
    assert stored_again(Post, post).tags == ["a"]


@pytest.mark.parametrize("has_checks", [False, True])
def test_an_old_node_that_replaces_its_state_keeps_the_zone_of_a_new_field(has_checks):
    hooks = {"__post_init__": lambda _self: None} if has_checks else {}
    old = make_dataclass("Meeting", [("made", datetime)], namespace=hooks)
    new = make_dataclass("Meeting", [("made", datetime), ("starts", datetime)])
    form = StateForm(old, setting="meetings")
    _state, unknown = form.restore(Serializer(new).dump(new(NINE, NINE)))
    tokyo = NINE.astimezone(ZoneInfo("Asia/Tokyo"))
    back = Serializer(new).load(form.dump(old(tokyo), unknown))
    assert (back.made.tzinfo, back.starts.tzinfo) == (tokyo.tzinfo, NINE.tzinfo)


User = create_model("User", name=str)
Admin = create_model("Admin", __base__=User, level=int)
NewUser = create_model("User", name=str, language=(str, "en"), phone=(str, ""))
NewAdmin = create_model("Admin", __base__=User, level=int, phone=(str, ""))
LowAdmin = create_model("Admin", __base__=User, level=(int, 0))


@pytest.mark.parametrize(
    ("before", "value", "after", "warning"),
    [
        (
            User | Admin,
            Admin(name="a", level=1),
            User | NewAdmin,
            "User.level suggests that a value was written as Admin",
        ),
        (User | LowAdmin, User(name="a"), NewUser | LowAdmin, "Admin.level suggests that a value was written as User"),
        (list[User] | list[Admin], [Admin(name="a", level=1)], list[User] | list[NewAdmin], "User.level suggests"),
        (User | Admin, User(name="a"), User | NewAdmin, None),
        (User | Admin, Admin(name="a", level=1), User | Admin, None),
        (list[User] | list[Admin], [User(name="a")], list[User] | list[NewAdmin], None),
    ],
)
def test_a_stored_member_keeps_its_class_and_one_without_a_note_is_reported(before, value, after, warning):
    def classes(who):
        return [type(each).__name__ for each in (who if isinstance(who, list) else [who])]

    old, new = create_model("Team", who=before), create_model("Team", who=after)
    with collecting_warnings() as warnings:  # as `swimring state check` does
        assert classes(Serializer(new).load(Serializer(old).dump(old(who=value))).who) == classes(value)
        assert warnings == []
        Serializer(new).load(encode(old(who=value).model_dump()))  # as release 0.15 has stored it
    assert [warning in text for text in warnings] == ([True] if warning else [])


@pytest.mark.parametrize("has_checks", [False, True])
def test_a_subclass_that_equals_its_base_is_refused_if_it_has_further_fields_and_kept_in_a_union(has_checks):
    hooks = {"__post_init__": lambda _self: None} if has_checks else {}
    hooks["__eq__"] = lambda self, other: self.number == other.number
    account = make_dataclass("Account", [("number", int), ("kind", Literal["account"])], namespace=hooks, eq=False)
    savings = make_dataclass("Savings", [("kind", Literal["savings"]), ("saved", int)], bases=(account,), eq=False)
    with pytest.raises(LocalProtocolError, match=r"declare Account \| Savings"):
        stored_again(list[account], [savings(1, "account", 500)])
    assert stored_again(list[account | savings], [savings(1, "savings", 500)])[0].saved == 500
    assert stored_again(list[account], [type("Polite", (account,), {})(3, "account")])[0].number == 3


def test_the_typed_dicts_of_a_model_stay_plain_and_keep_a_new_key_while_the_model_lives():
    class Line(typing_extensions.TypedDict):
        item: str

    serializer = Serializer(create_model("Cart", lines=list[Line]))
    raw = encode({"lines": [{"item": "tea", "discount": 20}, {"item": "rum"}]})
    cart = serializer.load(raw)
    assert [type(each) for each in cart.lines] == [dict, dict]
    assert serializer.dump(cart) == raw
    number = id(cart.lines[0])
    del cart
    assert number not in IDS_WITH_UNKNOWN


def test_the_error_for_a_version_that_a_base_class_has_taken_warns_of_renumbering():
    document = upgrade(2, dict)(make_dataclass("Document", []))
    with pytest.raises(ConfigError, match=r"never renumber.* from Document to each of its subclasses"):
        upgrade(2, dict)(make_dataclass("Order", [], bases=(document,)))
    with pytest.raises(ConfigError, match=r"count upwards$"):
        upgrade(2, dict)(document)


class Ok(BaseModel, Generic[T]):
    kind: Literal["ok"] = "ok"
    value: T


class Err(BaseModel):
    kind: Literal["err"] = "err"


def test_a_generic_model_without_its_arguments_is_sent_with_its_tag():
    argument = compile_validator(list[Err | Ok[int]])
    assert argument.load(argument.dump([Ok(value=1), Err()])) == [Ok[int](value=1), Err()]
