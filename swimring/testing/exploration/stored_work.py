"""Follow the runs of the user's consumers and reminders, so that a point knows to which of them it belongs.

One run of such a handler is a *piece* of work: for one record, one batch or one reminder. A piece that runs without
the turn of its key passes a point at its start. The control runs of a ``race`` hold it there, or at its end.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from swimring.calls.routing.interceptor import Turn
from swimring.testing.world.runtime.task_gate import acting_task

lazy from .search.script import Passage


@dataclass(slots=True, kw_only=True)
class Piece:
    """One run of the handler of a consumer or a reminder."""

    start: Passage | None
    """The passage of its start; None if it holds the turn throughout."""
    blocks: int = 0
    """How many of its blocks hold the turn, or wait for it."""

    @asynccontextmanager
    async def counting(self, block: Turn) -> AsyncIterator[None]:
        """Run a block of ``own.turn()`` or ``finish()``."""
        self.blocks += 1
        try:
            async with block:
                yield
        finally:
            self.blocks -= 1


class RunningPieces:
    """The pieces of work that run on all nodes."""

    def __init__(self) -> None:
        """Begin without any."""
        self._by_task: dict[trio.lowlevel.Task, Piece] = {}

    async def run(self, piece: Piece, handle: Callable[[], Awaitable[object]]) -> object:
        """Await ``handle()`` as ``piece``."""
        task = trio.lowlevel.current_task()
        self._by_task[task] = piece
        try:
            return await handle()
        finally:
            del self._by_task[task]

    def current(self) -> Piece | None:
        """Return the piece of the current task, or of one above it."""
        task = acting_task() if self._by_task else None
        while task is not None:
            if task in self._by_task:
                return self._by_task[task]
            task = None if task.parent_nursery is None else task.parent_nursery.parent_task
        return None
