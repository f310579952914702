"""`type` aliases, type parameters and the qualifiers of a TypedDict, here in annotations that are texts."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, datetime
from typing import Annotated, NotRequired, ReadOnly, Required, TypedDict
from zoneinfo import ZoneInfo

import pytest
import typing_extensions

from swimring import ConfigError, Serializer
from swimring.codec import ShapeError, compile_validator
from swimring.codec.classes.structs import classes_in
from swimring.codec.schemas.type_source import TypeSource


class Profile(TypedDict):
    nick: ReadOnly[NotRequired[str]]
    age: Annotated[NotRequired[int], "in years"]


class Patch(TypedDict, total=False):
    id: ReadOnly[Required[int]]


def test_a_key_is_required_or_not_behind_other_qualifiers():
    assert compile_validator(Profile).load({}) == {}
    with pytest.raises(ShapeError, match="Patch needs it"):
        compile_validator(Patch).load({})


class Page[T](TypedDict):
    items: list[T]


class Days(Page[date]):
    since: date


class Holidays(Days):
    pass


class Rows[T](Page[list[T]]):
    total: T


def test_a_typed_dict_gives_its_base_the_arguments():
    for hint in Days, Holidays:
        loaded = compile_validator(hint).load({"items": ["2030-01-01"], "since": "2030-01-02"})
        assert loaded == {"items": [date(2030, 1, 1)], "since": date(2030, 1, 2)}
    rows = {"items": [[1]], "total": 1}
    assert compile_validator(Rows[int]).load(rows) == rows


@dataclass
class Author:
    name: str


type Signed[T] = tuple[T, Author, datetime]


@dataclass
class Post:
    text: Signed[str]


def test_a_datetime_in_a_generic_alias_keeps_its_zone():
    paris = ZoneInfo("Europe/Paris")
    posts = Serializer(Post)
    post = Post(("hello", Author("ada"), datetime(2030, 1, 1, tzinfo=paris)))
    assert posts.load(posts.dump(post)).text[2].tzinfo is paris


def test_the_classes_in_a_generic_alias_are_found():  # the check of a deploy for renamed fields searches in this way
    assert {found.kind for found in classes_in(Post)} == {Post, Author}


def test_a_contract_names_the_remedy_for_a_generic_alias():
    with pytest.raises(ConfigError, match=r"Signed.*an alias with type parameters.*write out the type"):
        TypeSource((), errors=()).of(Signed[str])


class Scores(typing_extensions.TypedDict, extra_items=int):
    total: int


def test_the_refusal_of_extra_items_has_a_remedy():
    with pytest.raises(ShapeError, match=r"extra_items is not supported.*a field of type dict"):
        compile_validator(Scores).dump({"total": 1, "ada": 1})
    with pytest.raises(ShapeError, match=r"one of Profile: age, nick$"):
        compile_validator(Profile).dump({"ada": 1})


type Authors = list["Author"]
type Nested = list["Nested"] | Annotated[Authors, "anyone"]


@pytest.mark.parametrize("alias", [Authors, Annotated[Authors, "anyone"], dict[str, Authors], Nested])
def test_a_quoted_class_in_an_alias_is_found(alias):
    assert {found.kind for found in classes_in(alias)} == {Author}
