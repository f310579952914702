"""`type` aliases, type parameters and the qualifiers of a TypedDict, here in annotations that are texts."""

from __future__ import annotations

from datetime import date
from typing import Annotated, NotRequired, ReadOnly, Required, TypedDict

import pytest

from swimring.codec import ShapeError, compile_validator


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
