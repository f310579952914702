"""The time that the caller of a read has, for the queues in which that read waits.

A queue cannot take the deadline from the cancel scopes, which include the node's limit for a silent storage. Nor does
it see every time-out that it has caused: the rows of records may come in time, but too late for the check after them.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

import trio

_WAY_BACK: Final = 0.25
"""Seconds before its deadline at which a call that waits for a failed storage ends; at most a tenth of its time."""


def shortly_before(deadline: float) -> float:
    """Return from when on a call with that ``deadline`` may be ended, if it begins now."""
    seconds = max(0.0, deadline - trio.current_time())
    return deadline - min(_WAY_BACK, seconds / 10)


class TimedRead:
    """A block around a read and all that its caller needs after it. Only such reads change the order of a queue."""

    __slots__ = ("_token", "deadline", "on_time_out")

    def __init__(self, deadline: float) -> None:
        """A cancellation from ``deadline`` on is a time-out."""
        self.deadline: Final = deadline
        self.on_time_out: Final[list[Callable[[], None]]] = []
        """A function of each queue that has served the read."""

    def __enter__(self) -> None:
        self._token = current_read.set(self)

    def __exit__(self, *_error: object) -> None:
        current_read.reset(self._token)
        now = trio.current_time()
        # No exception shows it if a statement in a thread has returned although its caller was cancelled.
        if now >= self.deadline and now >= trio.current_effective_deadline():
            for report in self.on_time_out:
                report()
        self.on_time_out.clear()  # a cycle through them would keep the rows


current_read: Final[ContextVar[TimedRead | None]] = ContextVar("current_read", default=None)
"""The block around the current task. The interface of storages is public, so their methods cannot take it."""
