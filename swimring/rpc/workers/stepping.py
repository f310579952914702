"""Runs a coroutine by hand until its first wait, and hands the rest of it to Trio.

``await`` cannot tell a task whether a handler is going to wait. A worker has to know, because it must first leave its
queue or its connection to another worker. So it runs the first *step*, the code up to the first wait, itself. A
coroutine that waits yields a *trap*, the value that asks Trio's scheduler to suspend the task.

Invariant: Trio gets each trap once, and before the next step. Traps and their outcomes are passed on unread.
"""

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from functools import partial
from typing import Any


def run_first_step(coroutine: Coroutine[Any, Any, None], context: Context) -> StartedCoroutine | None:
    """Run ``coroutine`` in ``context``. Return None if it has ended, or else its rest, which has to be awaited next."""
    try:
        trap = context.run(coroutine.send, None)
    except StopIteration:
        return None
    return StartedCoroutine(coroutine, trap)


def empty_rest() -> StartedCoroutine:
    """Return the rest of a coroutine that has ended in its first step."""

    async def nothing() -> None:
        pass

    return StartedCoroutine(nothing(), None)


class StartedCoroutine:
    """A coroutine that has begun to wait, and is awaited from there on.

    It has the attributes of the coroutine that `trio.lowlevel.Task.iter_await_frames` reads, so that the stack of a
    worker shows where its handler is.
    """

    __slots__ = ("_running", "_trap", "send")

    def __init__(self, running: Coroutine[Any, Any, None], trap: Any) -> None:
        """``trap`` is the value that the coroutine has yielded to Trio."""
        self._running: Any = running
        self._trap = trap
        self.send: Callable[[Any], Any] = running.send

    def time_steps(self, now: Callable[[], float], report: Callable[[float], None]) -> None:
        """Call ``report`` with the seconds that each further step takes by the clock ``now``."""
        self.send = partial(_run_timed_step, self._running.send, now, report)

    def throw(self, *error: Any) -> Any:
        """Raise ``error`` in the coroutine."""
        return self._running.throw(*error)

    def close(self) -> None:
        """Close the coroutine."""
        self._running.close()

    def __await__(self) -> Generator[Any, Any]:
        return self

    def __iter__(self) -> StartedCoroutine:
        return self

    def __next__(self) -> Any:
        # The coroutine has yielded its first trap to `run_first_step`. Trio has to get it before the next step.
        trap = self._trap
        self._trap = None
        return self.send(None) if trap is None else trap

    @property
    def cr_frame(self) -> types.FrameType | None:
        """The outermost frame of the coroutine."""
        frame: types.FrameType | None = self._running.cr_frame
        return frame

    @property
    def cr_await(self) -> Any:
        """The object that the coroutine awaits."""
        return self._running.cr_await


def _run_timed_step(
    send: Callable[[Any], Any], now: Callable[[], float], report: Callable[[float], None], outcome: object
) -> Any:
    began = now()
    try:
        return send(outcome)
    finally:
        del outcome  # a cancellation's traceback has this frame, and that cycle would keep the handler's variables
        report(now() - began)
