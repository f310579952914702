"""The upgrade steps that programs of the previous release's manual and examples need. docs/changes.md has each."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    error: str
    """A part of the error with which a program fails without the step."""
    rewrite: Callable[[str], str]
    """Takes the step in the source of one file."""


STEPS: list[Step] = []
