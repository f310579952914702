"""The whole stack of a waiting task. Trio's own walk ends at a generator that resumes a coroutine by hand."""

import gc
import itertools
import traceback
from collections.abc import Callable, Iterator
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, GeneratorType
from typing import Any, Final

_AWAITABLES: Final = frozenset({
    "coroutine", "generator", "async_generator",
    "anext_awaitable", "async_generator_asend", "async_generator_athrow", "coroutine_wrapper",
})  # fmt: skip
"""The names of the types that make up the stack of a waiting task. Python exports only the first three."""
_WAITS_FOR_NEWS: Final = {"wait", "park", "wait_task_rescheduled", "sleep_forever", "receive", "__anext__", "__aexit__"}
"""The functions of Trio and swimring that wait for an event, an item, or the tasks of a nursery."""
_LONG_WAITS: Final[set[CodeType]] = set()
_LONG_POLLS: Final[set[CodeType]] = set()


def coroutines_of(task: Any) -> Iterator[tuple[object, FrameType]]:
    """Yield the coroutines and generators in which a task of Trio waits, the outermost first, each with its frame.

    That leaves out those that a coroutine only has in a variable, such as the generator of an ``async for``.
    """
    awaited = task.coro
    wrappers = set()
    while awaited is not None and id(awaited) not in wrappers:
        kind = type(awaited)
        if kind is CoroutineType:
            frame, inner = awaited.cr_frame, awaited.cr_await
        elif kind is AsyncGeneratorType:
            frame, inner = awaited.ag_frame, awaited.ag_await
        elif kind is GeneratorType and awaited.gi_yieldfrom is not None:
            frame, inner = awaited.gi_frame, awaited.gi_yieldfrom
        elif (wrapped := _wrapped_by(awaited)) is not None:
            wrappers.add(id(awaited))  # a variable of it may lead back to the task's own coroutine
            frame, inner = None, wrapped
        else:  # the innermost generator, which has yielded to Trio
            frame, inner = getattr(awaited, "gi_frame", None), None
        if frame is not None:
            yield awaited, frame
        awaited = inner


def _wrapped_by(wrapper: object) -> Any:
    """Return what a wrapper of Python awaits, or an object or generator that resumes a coroutine by hand."""
    for referent in gc.get_referents(wrapper):  # no attribute shows it
        if type(referent).__name__ in _AWAITABLES:
            return referent
    return getattr(wrapper, "cr_await", None)  # a coroutine of Cython has that


def await_frames(task: Any) -> list[tuple[FrameType, int]]:
    """Return the frames in which a task of Trio waits, the outermost first, each with its line."""
    return [(frame, frame.f_lineno) for _, frame in coroutines_of(task)]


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


def long_wait[F: Callable[..., Any]](function: F) -> F:
    """Mark a function in which a call may wait for any time, so that the dashboard does not report that call as old."""
    _LONG_WAITS.add(function.__code__)
    return function


def long_poll[F: Callable[..., Any]](function: F) -> F:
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
