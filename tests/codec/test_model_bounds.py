"""Which models are written without a call of pydantic. `test_same_writes.py` shows that the outcomes are the same."""

import enum
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, Field, JsonValue, PositiveInt, create_model

from swimring.codec import struct_type


class Line(BaseModel):
    title: Annotated[str, AfterValidator(str.lower)]


def bounds_beside(kind):
    model = create_model("Cart", count=(int, Field(0, ge=0)), first=(kind, ...), second=(kind | None, None))
    return struct_type(model, "a state").tests_of_bounds()


@pytest.mark.parametrize(
    "kind", [str, date, datetime, UUID, Literal["a"], enum.Enum("Size", "S M"), list[Line], dict[str, set[int]]]
)
def test_fields_without_rules_of_the_model_need_no_test(kind):
    assert list(bounds_beside(kind)) == ["count"]


@pytest.mark.parametrize("kind", [PositiveInt, Decimal, Annotated[list[Line], Field(max_length=9)]])
def test_each_bounded_field_gets_a_test(kind):
    assert list(bounds_beside(kind)) == ["count", "first", "second"]


@pytest.mark.parametrize(
    "kind", [JsonValue, AwareDatetime, list[PositiveInt], list[Decimal], Annotated[str, Field(pattern="a")]]
)
def test_any_other_rule_leaves_the_model_to_pydantic(kind):
    assert bounds_beside(kind) is None
