"""The whole stack of a waiting task. Trio's own walk ends at a generator that resumes a coroutine by hand."""

from __future__ import annotations

import itertools
import traceback
from collections.abc import Callable
from types import CodeType, FrameType, SimpleNamespace
from typing import Any, Final, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

_DRIVERS: Final = {"run_in_steps", "_releasing"}
"""Such methods of swimring. Each takes its coroutine as the first argument after ``self``."""
_WAITS_FOR_NEWS: Final = {"wait", "park", "wait_task_rescheduled", "sleep_forever", "receive", "__anext__", "__aexit__"}
"""The functions of Trio and swimring that wait for an event, an item, or the tasks of a nursery."""
_LONG_WAITS: Final[set[CodeType]] = set()
_LONG_POLLS: Final[set[CodeType]] = set()


def await_frames(task: Any) -> list[tuple[FrameType, int]]:
    """Return the frames in which a task of Trio waits, the outermost first, each with its line."""
    frames = list(task.iter_await_frames())  # unlike `cr_await`, this leads through async generators
    while frames and frames[-1][0].f_code.co_name in _DRIVERS:
        driver, _ = frames.pop()
        coroutine = driver.f_locals.get(driver.f_code.co_varnames[1])
        frames += type(task).iter_await_frames(SimpleNamespace(coro=coroutine))
    return frames


def is_idle(task: Any) -> bool:
    """Return whether the program's code in ``task``, and in all tasks below it, only waits for an event or an item.

    A long poll is idle in that sense. Code that awaits a call, a socket, a thread or a time is amid some work.
    """
    frames = [frame for frame, _ in await_frames(task)]
    awaited = None
    for frame, inner in itertools.pairwise(frames):
        if frame.f_globals.get("__name__", "").partition(".")[0] not in ("trio", "swimring"):
            awaited = inner.f_code.co_name
    if awaited is not None and awaited not in _WAITS_FOR_NEWS:
        return False
    return all(is_idle(child) for nursery in task.child_nurseries for child in nursery.child_tasks)


def long_wait(function: F) -> F:
    """Mark a function in which a call may wait for any time, so that the dashboard does not report that call as old."""
    _LONG_WAITS.add(function.__code__)
    return function


def long_poll(function: F) -> F:
    """Mark a `long_wait` that callers may end by their deadline, so that the dashboard only warns of such an end."""
    _LONG_POLLS.add(function.__code__)
    return long_wait(function)


def is_long_wait(frame: FrameType) -> bool:
    """Return whether ``frame`` is that of a function with the mark `long_wait`."""
    return frame.f_code in _LONG_WAITS


def has_passed_long_poll(error: BaseException) -> bool:
    """Return whether ``error``, or one in its group, has come out of a function with the mark `long_poll`."""
    if isinstance(error, BaseExceptionGroup) and any(map(has_passed_long_poll, error.exceptions)):
        return True
    return any(frame.f_code in _LONG_POLLS for frame, _ in traceback.walk_tb(error.__traceback__))
