"""`type` aliases, type parameters and the qualifiers of a TypedDict, here in annotations that are texts."""

from __future__ import annotations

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
