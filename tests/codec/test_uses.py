"""Each row of the table of uses, with drawn classes whose constructors convert."""

import random
from dataclasses import astuple, replace
from typing import Annotated

import pydantic
import pytest

from swimring import ConfigError, KeepUnknown, Stored
from swimring.codec import STORED, Form, ShapeError, compile_validator, decode, encode
from swimring.codec.compiler import marked_form
from swimring.codec.values.uses import Keywords, Use
from swimring.codec.values.validator import Drift
from tests.compatibility.drawn_classes import USES, convert, convert_in_place, draw_class, form_of, normalise

each_use = pytest.mark.parametrize("use", Use, ids=lambda use: use.name)


@each_use
def test_the_keywords_of_a_form_select_a_row_that_has_their_meaning(use):
    assert form_of(USES[use.name]).use is use
    assert astuple(Keywords.of(use).derive_rules()) == astuple(use)


@each_use
def test_markers_lead_from_a_row_to_a_row(use):
    for marker in KeepUnknown, Stored, Stored(canonical=True):
        assert isinstance(marked_form(form_of(USES[use.name]), [marker]).use, Use)


def test_a_program_may_combine_and_replace_the_keywords_of_a_form():
    assert replace(STORED, trusted=False).use is Use.STORED_ARGUMENT
    own = Form(stored=True)
    assert (own.stored, own.complete, own.use.warns_of_renamed, own.use.has_versions) == (True, False, True, True)
    assert compile_validator(list[int], form=own).load([1]) == [1]


def test_a_form_whose_reader_takes_no_notes_writes_none_of_set_fields():
    class Patch(pydantic.BaseModel):
        price: Annotated[int, pydantic.AfterValidator(lambda price: 2 * price)]  # so the writer reads its map back
        phone: str | None = None

    validator = compile_validator(Patch, form=form_of("complete stored trusted web"))
    assert validator.dump(Patch(price=1, phone=None)) == validator.dump(Patch(price=1))


def contents(value):
    if type(value) is list:
        return [*map(contents, value)]
    return {name: contents(getattr(value, name)) for name in "abc"} if hasattr(value, "a") else value


def round_trips(use, hooks, seeds):
    """Yield the seed of each drawn value that is not refused, and whether the value comes back equal."""
    for seed in seeds:
        kind, draw = draw_class(random.Random(seed), 1, hooks)
        value = draw()
        try:
            validator = compile_validator(kind, form=form_of(USES[use.name]))
            raw = encode(validator.dump(value))
        except ConfigError, ShapeError:
            continue
        try:
            back = validator.load(decode(raw))
        except Drift:  # the reader of a dataclass refuses it, if it is an argument
            assert not use.trusted
            continue
        yield seed, contents(back) == contents(value)


@pytest.mark.slow
@each_use
def test_a_drawn_value_comes_back_equal_or_is_refused(use):
    hooks = [normalise] if use is Use.WEB_INPUT else [normalise, convert]  # web input is new, and is converted
    outcomes = dict(round_trips(use, hooks, range(30)))
    assert len(outcomes) >= 15
    assert [seed for seed, is_equal in outcomes.items() if not is_equal] == []


@pytest.mark.slow
@pytest.mark.parametrize("use", [use for use in Use if not use.web], ids=lambda use: use.name)
def test_a_value_whose_inner_objects_would_be_converted_again_comes_back_equal_or_is_refused(use):
    outcomes = dict(round_trips(use, [convert_in_place], range(20)))
    assert [seed for seed, is_equal in outcomes.items() if not is_equal] == []
    assert len(outcomes) == 20 if use.trusted and not use.stored else len(outcomes) < 20
