"""Unions without tags, as the classes of libraries have them."""

from enum import Enum
from typing import Annotated, Any, Literal

import pytest
from pydantic import AnyUrl, BaseModel, Field, create_model

from swimring import ConfigError, LocalProtocolError, Serializer, Stored, upgrade
from swimring.codec import ShapeError, compile_validator, encode
from swimring.service.keys.state_form import StateForm
from swimring.state import MAX_STATE_BYTES


class Point(BaseModel):
    x: int


class Named(BaseModel):
    x: int
    name: str


class Open(Point, extra="allow"): ...


class Grown(Named):
    size: int = 0


class Renamed(Point):
    title: str = Field(alias="name")


NAMED = Named(x=1, name="a")
Memory = Enum("Memory", {"RAM": "ram"})
Disk = Enum("Disk", {"FILE": "file"})


def model_with(hint):
    return create_model("Holder", part=(hint, ...))


@pytest.mark.parametrize(
    ("hint", "part"),
    [
        (list[Point] | list[Named], [NAMED]),
        (list[Point] | list[Named], [Point(x=1)]),
        (list[Point] | list[Named] | None, []),
        (list[list[Point]] | list[list[Named]], [[], [NAMED]]),
        (dict[str, Point] | dict[str, Named], {"a": NAMED}),
    ],
)
def test_objects_in_a_union_of_containers_keep_their_class(hint, part, caplog):
    kind = model_with(hint)
    serializer = Serializer(kind)
    assert serializer.load(serializer.dump(kind(part=part))).part == part
    assert not caplog.records


@pytest.mark.parametrize(
    ("hint", "part"),
    [
        (list[Open] | list[Named], [NAMED, NAMED]),
        (dict[str, list[Open]] | dict[str, list[Named]], {"a": [], "b": [NAMED]}),
    ],
)
def test_an_item_that_another_member_would_read_keeps_its_class_if_stored_and_is_refused_as_an_argument(hint, part):
    kind = model_with(hint)
    value = kind(part=part)
    assert Serializer(kind).load(Serializer(kind).dump(value)) == value
    assert Serializer(kind).digest(value)
    assert StateForm(kind, setting="parts").snapshot(value) == Serializer(kind).dump(value)
    with pytest.raises(ShapeError, match=r"Named, which would come back as Open.*convert it to Open first"):
        compile_validator(kind).dump(value)


def test_an_argument_whose_items_are_converted_first_arrives_as_it_was_sent():
    kind = model_with(list[Open] | list[Named])
    validator = compile_validator(kind)
    value = kind(part=[Open(**NAMED.model_dump())])
    assert validator.load(validator.dump(value)) == value


def test_classes_without_a_common_field_or_with_tags_get_no_note():
    text, image = create_model("Text", text=str), create_model("Image", url=str)
    cat, dog = (create_model(name, kind=Literal[name], age=int) for name in ("Cat", "Dog"))
    kind = model_with(list[text | image | cat | dog])
    part = [text(text="a"), cat(kind="Cat", age=1)]
    assert Serializer(kind).dump(kind(part=part)) == encode({"part": [each.model_dump() for each in part]})


def test_members_that_are_compared_by_their_bytes_get_no_note_in_a_state():
    kind = model_with(list[Point | Named])
    state = kind(part=[NAMED])
    form = StateForm(Annotated[kind, Stored(canonical=True)], setting="parts")
    assert form.dump(state) == form.snapshot(state) == encode(state.model_dump())


def test_an_upgrade_of_the_outer_class_changes_the_class_of_the_objects_that_it_gives_other_fields():
    def name_the_origin(fields):
        return {"part": [{**each, "name": "origin"} if each["x"] == 0 else {**each} for each in fields["part"]]}

    old = model_with(list[Point | Named])
    grown = create_model("Named", __base__=Named, size=(int, 0))
    new = upgrade(2, name_the_origin)(model_with(list[Point | Named]))
    raw = Serializer(old).dump(old(part=[Point(x=0), Point(x=1), NAMED]))
    assert Serializer(new).load(raw).part == [Named(x=0, name="origin"), Point(x=1), NAMED]
    new = upgrade(2, name_the_origin)(model_with(list[Point | grown]))
    assert Serializer(new).load(Serializer(old).dump(old(part=[NAMED]))).part == [grown(x=1, name="a")]


@pytest.mark.slow
def test_a_state_that_fits_only_without_its_notes_is_written_without_them():
    kind = model_with(list[Point | Named])
    form = StateForm(kind, setting="points")
    state = kind(part=[Point(x=1), Named(x=1, name="a" * 500)] * 1000)
    raw = form.check(state, ())[0]
    assert raw == form.dump(state) == encode(state.model_dump())
    assert len(raw) <= MAX_STATE_BYTES < len(Serializer(kind).dump(state))
    assert form.open(raw)[0] == state


def test_pydantic_chooses_the_container_in_a_class_with_a_delegated_part():
    kind = create_model("Prompt", part=(list[str | Point] | list[str | Point | Named], ...), more=(dict[Any, Any], {}))
    serializer = Serializer(kind)
    value = kind(part=["a", Point(x=1), NAMED])
    assert serializer.load(serializer.dump(value)) == value


@pytest.mark.parametrize("first", [Open, Grown, Renamed])
def test_the_first_member_reads_the_objects_whose_fields_it_knows(first):
    serializer = Serializer(model_with(list[first] | list[Named]))
    assert type(serializer.load(encode({"part": [{"x": 1, "name": "a"}]})).part[0]) is first


def test_a_value_that_another_member_would_read_is_refused_with_the_way_out():
    kind = model_with(AnyUrl | str)
    with pytest.raises(LocalProtocolError, match=r"part: .*convert it to AnyUrl first"):
        Serializer(kind).dump(kind(part="https://example.com"))


def test_enums_share_a_union_unless_they_share_a_value():
    serializer = Serializer(list[Memory | Disk | None])
    values = [Disk.FILE, Memory.RAM, None]
    assert serializer.load(serializer.dump(values)) == values
    with pytest.raises(ConfigError, match="look alike"):
        Serializer(Memory | Enum("Animal", {"RAM": "ram"}))
