"""``--swimring-twice``: finds out why a simulation does not repeat itself, by comparing two runs of one seed.

A seed is only useful if it gives the same run each time. The user's code can break that, for example with state in a
module, or by iterating over a set of objects. So two things are recorded in both runs: the *events*, which are the
delivered packets and the steps of tasks, and the lines of the user's code that have run. `first_difference` shows the
first event that differs, and the line that has most likely caused it.
"""

import contextlib
import itertools
import linecache
import sys
from collections.abc import Iterator, Sequence
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple, TypeAlias

import trio

from swimring.testing.world.runtime.call_sites import Origin, origin_of
from swimring.testing.world.runtime.task_order import name_of

Event: TypeAlias = tuple[float, str, bytes]
"""A virtual time, what happened, and the bytes that were delivered."""

_SHOWN: Final = 3
"""Equal events before the one that differs."""
_BYTES: Final = 40
_MOST_LINES: Final = 1_000_000
"""Later lines of the user's code are not recorded."""


class Line(NamedTuple):
    """One line of the user's code that has run, or whose ``await`` has returned."""

    code: CodeType
    number: int
    at: float
    events: int
    """The number of events before it."""

    def __str__(self) -> str:
        file = self.code.co_filename
        text = linecache.getline(file, self.number).strip()
        return f"{self.at:.9f} s  {file}:{self.number}, in {self.code.co_qualname}: {text}"


@contextlib.contextmanager
def recording_lines(lines: list[Line], events: Sequence[Event]) -> Iterator[None]:
    """Add the lines of the user's code to ``lines`` within the block, unless a debugger or coverage traces them."""
    imports = 0  # the depth of the imports that are running
    has_entered = False  # whether the last event was the entry into a function

    def trace(frame: FrameType, event: str, _value: object) -> Any:
        nonlocal imports, has_entered
        code = frame.f_code
        if code.co_name == "<module>":  # only the first run imports a module
            imports += {"call": 1, "return": -1}.get(event, 0)
            return trace
        if imports or origin_of(code.co_filename) is not Origin.USER or len(lines) >= _MOST_LINES:
            return None
        # When a task resumes, Python reports a "call" for each coroutine on its stack, from the outside in. Keep only
        # the last one, whose ``await`` has really returned.
        if event == "call" and has_entered:
            lines.pop()
        if event in {"call", "line"}:
            lines.append(Line(code, frame.f_lineno, now(), len(events)))
        has_entered = event == "call"
        return trace

    if sys.gettrace() is not None:
        yield
        return
    now = trio.lowlevel.current_clock().current_time
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)


class StepRecorder(trio.abc.Instrument):
    """Adds each step of a task to a list of events."""

    def __init__(self, events: list[Event]) -> None:
        self._events = events

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Record the step."""
        self._events.append((trio.current_time(), f"a step of {name_of(task)}", b""))


def first_difference(
    first: Sequence[Event], second: Sequence[Event], lines: tuple[Sequence[Line], Sequence[Line]] = ((), ())
) -> str:
    """Describe where two runs begin to differ, also in their ``lines``; return nothing if their events are equal."""
    for index, (in_first, in_second) in enumerate(itertools.zip_longest(first, second)):
        if in_first == in_second:
            continue
        # Show the payloads from a little before their first difference.
        start = max(0, _first_other_byte(in_first, in_second) - _BYTES // 4)
        return "\n".join(
            [
                f"two runs of one seed differ from event {index + 1} on",
                *(f"  in both:       {_describe(event, 0)}" for event in first[max(0, index - _SHOWN) : index]),
                f"  in the first:  {_describe(in_first, start)}",
                f"  in the second: {_describe(in_second, start)}",
                *_blame(*lines, event=index),
                "Look for what the first run has left in a module, and for sets of objects that are hashed by address.",
            ]
        )
    return ""


def _first_other_byte(first: Event | None, second: Event | None) -> int:
    """Return the first place at which the bytes of two events differ; 0 if there is none."""
    if first is not None and second is not None:
        for offset, (byte, other_byte) in enumerate(zip(first[2], second[2], strict=False)):
            if byte != other_byte:
                return offset
    return 0


def _blame(first: Sequence[Line], second: Sequence[Line], *, event: int) -> Iterator[str]:
    """Name the first line that differs between the runs.

    If it ran only after the differing ``event``, it cannot be the cause. The same lines have then run with other
    values, so the last line before the event is named as well.
    """
    differing: list[Line] = []
    for in_first, in_second in itertools.zip_longest(first, second):
        if in_first and in_second and in_first[:3] == in_second[:3]:  # the same place at the same time
            continue
        yield "the first line of your code that differs:"
        yield f"  in the first:  {in_first or 'none'}"
        yield f"  in the second: {in_second or 'none'}"
        differing = [line for line in (in_first, in_second) if line]
        break
    explains_event = any(line.events <= event + 1 for line in differing)
    last = next((line for line in reversed(second) if line.events <= event), None)
    if last and not explains_event:
        yield f"before that event, the same lines ran with other values; the last was:\n  {last}"


def _describe(event: Event | None, start: int) -> str:
    if event is None:
        return "nothing, the run has ended"
    at, what, payload = event
    content = f", {len(payload)} bytes, from byte {start}: {payload[start : start + _BYTES]!r}" if payload else ""
    return f"{at:.9f} s  {what}{content}"
