"""Gives each try of a step one task, whose damage ends with that task.

A step that abandons a generator inside a nursery *damages* its task. Trio raises an error for that when the task ends,
in its parent, and cancels the siblings. So a try is the only child of a *supervisor*. A supervisor serves one try after
another, and does not wake for them.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import Final

import trio

from swimring.service.recipe_interface import start_clean

_MAX_IDLE: Final = 64


class Supervisors:
    """The supervisors of one service on one node."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._idle: dict[trio.Nursery, None] = {}
        """The nurseries of the supervisors without a child, as an ordered set."""
        self._firsts = deque["tuple[Context, Callable[[], Awaitable[None]], str]"]()
        """The children whose supervisors are starting. As an argument, each would live as long as its supervisor."""
        self._damaged: set[trio.lowlevel.Task] = set()
        """The supervisors whose child is about to end inside a nursery."""

    def start_soon(self, function: Callable[[], Awaitable[None]], *, name: str) -> None:
        """Start a task. ``function`` has to report a nursery that it leaves open, since that is no error here."""
        if self._idle:
            nursery, _ = self._idle.popitem()
            nursery.start_soon(self._run, nursery, function, name=name)
        else:
            self._firsts.append((copy_context(), function, name))
            start_clean(self._nursery, self._supervise, name="swimring supervisor of steps")

    async def _supervise(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                self._start_first(nursery)
                try:
                    await trio.sleep_forever()
                finally:
                    self._idle.pop(nursery, None)
        except* RuntimeError:  # beside a cancellation, if the node is closing
            if trio.lowlevel.current_task() not in self._damaged:
                raise
            self._damaged.remove(trio.lowlevel.current_task())

    def _start_first(self, nursery: trio.Nursery) -> None:
        context, function, name = self._firsts.popleft()
        context.run(lambda: nursery.start_soon(self._run, nursery, function, name=name))

    async def _run(self, nursery: trio.Nursery, function: Callable[[], Awaitable[None]]) -> None:
        try:
            await function()
        finally:
            if trio.lowlevel.current_task().child_nurseries:
                self._damaged.add(nursery.parent_task)
        if nursery.parent_task in self._damaged or len(self._idle) >= _MAX_IDLE:
            nursery.cancel_scope.cancel()
        else:
            self._idle[nursery] = None
