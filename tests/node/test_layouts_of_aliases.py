"""The check of a deploy sees the classes behind `type` aliases, and lets an unchanged program start."""

import pytest

from swimring.node.watches.layouts import find_losses, layout_of
from tests.support.values.written_contracts import imported


def layout(aliases, annotation, *, author="name"):
    module = imported(f"""
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from typing import Annotated
from pydantic import Field
from swimring import Service
@dataclass
class Author: {author}: str
{aliases}
@dataclass
class Post: text: {annotation}
app = Service("blog")
app.own_keys(Post, durable=True, auto_create=False)
""")
    return layout_of(module.app.owned)


@pytest.mark.parametrize(
    ("aliases", "annotation"),
    [
        ("type Signed[T] = tuple[T, Author]", "Signed[str]"),
        ("type Authors = list['Author']", "Authors"),
        ("type Authors = list['Author']", "Annotated[Authors, 'anyone']"),
        ("type Authors = list['Author']", "dict[str, Authors]"),
        ("type Authors = list['Author']\ntype Nested = list['Nested'] | Annotated[Authors, 'anyone']", "Nested"),
        # Each evaluation of this text makes a `Field` that equals no earlier one.
        ("type Tree = Author | list['Annotated[Tree, Field(title=\"part\")]']", "Tree"),
    ],
)
def test_a_renamed_field_is_noticed_behind_an_alias(aliases, annotation):
    [loss] = find_losses(layout(aliases, annotation), layout(aliases, annotation, author="nick"))
    assert "Author loses name and gains nick" in loss


@pytest.mark.parametrize(
    ("aliases", "annotation"),
    [
        ("type Pool = list['sys.for_type_checkers']", "Pool"),
        ("type Pool[T] = dict[T, ForTypeCheckers]", "Callable[[], Pool[str]]"),
    ],
)
def test_a_field_that_is_not_stored_may_have_an_alias_without_a_value(aliases, annotation):
    assert layout(aliases, f"{annotation} = field(init=False, default=None)").classes[0].fields == ["text"]


def test_a_namesake_behind_an_alias_is_not_taken_for_the_class_that_release_0_16_has_seen():
    aliases = "Other = make_dataclass('Author', [('id', int)])\ntype Signed[T] = tuple[T, Other]"
    seen_earlier = layout(aliases, "Author")
    assert [*find_losses(seen_earlier, layout(aliases, "tuple[Signed[str], Author]"))] == []
