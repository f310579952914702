"""Run a seed twice, and find the first event that differs: ``--swimring-twice``."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from swimring.testing.runtime.task_order import name_of

if TYPE_CHECKING:
    from collections.abc import Sequence

Event: TypeAlias = tuple[float, str, bytes]
"""A virtual time, what happened, and the bytes that were delivered."""

_SHOWN: Final = 3
"""Equal events before the one that differs."""
_BYTES: Final = 40


class StepRecorder(trio.abc.Instrument):
    """Adds each step of a task to a list of events."""

    def __init__(self, events: list[Event]) -> None:
        self._events = events

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Record the step."""
        self._events.append((trio.current_time(), f"a step of {name_of(task)}", b""))


def first_difference(first: Sequence[Event], second: Sequence[Event]) -> str:
    """Describe where two runs begin to differ; return nothing if they are equal."""
    pairs = enumerate(itertools.zip_longest(first, second))
    index, (one, other) = next((pair for pair in pairs if pair[1][0] != pair[1][1]), (0, (None, None)))
    if one == other:
        return ""
    bytewise = zip(one[2], other[2], strict=False) if one and other else ()
    start = max(0, next((place for place, (a, b) in enumerate(bytewise) if a != b), 0) - _BYTES // 4)
    return "\n".join(
        [
            f"two runs of one seed differ from event {index + 1} on",
            *(f"  in both:       {_describe(event, 0)}" for event in first[max(0, index - _SHOWN) : index]),
            f"  in the first:  {_describe(one, start)}",
            f"  in the second: {_describe(other, start)}",
            "Look for what the first run has left in a module, and for sets of objects that are hashed by address.",
        ]
    )


def _describe(event: Event | None, start: int) -> str:
    if event is None:
        return "nothing, the run has ended"
    at, what, payload = event
    content = f", {len(payload)} bytes, from byte {start}: {payload[start : start + _BYTES]!r}" if payload else ""
    return f"{at:.9f} s  {what}{content}"
