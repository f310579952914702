"""The upgrade steps that programs of the previous release's manual and examples need. docs/changes.md has each."""

import re
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    error: str
    """A part of the error with which a program fails without the step."""
    rewrite: Callable[[str], str]
    """Takes the step in the source of one file."""


def choose_kind_of_reminder(source):
    """Write the former default into each `on_reminder` that has only a name."""
    return re.sub(r'(\.on_reminder\("\w+")\)', r"\1, once=False)", source)


STEPS = [
    Step("say what a failed attempt leaves", choose_kind_of_reminder),
]
