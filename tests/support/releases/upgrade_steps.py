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


def say_cancellable(source):
    """With True, a handler is cancelled as in the previous release. One example takes ``once`` from its contract."""
    return re.sub(r"\.on\([^)]*once=True|\.implements\(orders_api\.place", r"\g<0>, cancellable=True", source)


STEPS: list[Step] = [
    Step("waits for more than its own key", say_cancellable),
]
