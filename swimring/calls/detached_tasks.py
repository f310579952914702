"""Tasks that outlive the block that starts them and end with their node or client, such as the release of a lock."""

from __future__ import annotations

from contextvars import copy_context
from typing import TYPE_CHECKING

from swimring.errors import NodeClosed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .event_loop import Event, EventLoop, Nursery


class DetachedTasks:
    """The tasks of `TypedCaller.detach`, and those that feed a call over all its attempts."""

    def __init__(self, event_loop: EventLoop) -> None:
        """Take functions from here on. They begin with `run_beside`."""
        self._event_loop = event_loop
        self._nursery: Nursery | None = None
        self._has_ended = False
        self._functions: dict[Event, Callable[[Nursery], None]] = {}  # each begins a task, by its end
        self._awaited: dict[Event, None] = {}

    async def run_beside(self, main: Callable[[], Awaitable[object]]) -> None:
        """Run the tasks, and ``main``, until cancelled."""
        try:
            async with self._event_loop.nursery() as self._nursery:
                for begin in self._functions.values():  # detached before this task began
                    begin(self._nursery)
                try:
                    await main()
                finally:
                    # The nursery takes no task from here on, and other tasks run before its block has ended.
                    self._has_ended = True
        finally:
            self._has_ended = True

    def start(self, function: Callable[[], Awaitable[object]], *, name: str, is_awaited: bool = False) -> None:
        """Run ``function`` in a task; raises `NodeClosed` when the node or client ends.

        `wait` covers it only if it ``is_awaited``. The source of a call may wait for ever.
        """
        if self._has_ended:
            raise NodeClosed("this node or client has ended")
        ended = self._event_loop.event()
        context = copy_context()

        async def run() -> None:
            try:
                await function()
            finally:
                del self._functions[ended]
                self._awaited.pop(ended, None)
                ended.set()

        def begin(nursery: Nursery) -> None:
            context.run(nursery.start_soon, run, name=name)

        self._functions[ended] = begin
        if is_awaited:
            self._awaited[ended] = None
        if self._nursery is not None:
            begin(self._nursery)

    async def wait(self) -> None:
        """Wait until the awaited tasks have ended."""
        while self._awaited and not self._has_ended:
            await next(iter(self._awaited)).wait()
