"""Tasks that outlive the block that starts them and end with their node or client, such as the release of a lock."""

from collections.abc import Awaitable, Callable
from contextvars import copy_context

from swimring.errors import NodeClosed

from .event_loop import EventLoop, Nursery


class DetachedTasks:
    """The tasks of `TypedCaller.detach`, and those that feed a call over all its attempts."""

    def __init__(self, event_loop: EventLoop) -> None:
        """Take functions from here on. They begin with `run_beside`."""
        self._event_loop = event_loop
        self._nursery: Nursery | None = None
        self._has_ended = False
        self._early: list[Callable[[Nursery], None]] = []  # each begins a task that was started before `run_beside`

    async def run_beside(self, main: Callable[[], Awaitable[object]]) -> None:
        """Run the tasks, and ``main``, until cancelled."""
        try:
            async with self._event_loop.nursery() as self._nursery:
                while self._early:
                    self._early.pop(0)(self._nursery)
                try:
                    await main()
                finally:
                    # The nursery takes no task from here on, and other tasks run before its block has ended.
                    self._has_ended = True
        finally:
            self._has_ended = True

    def start(self, function: Callable[[], Awaitable[object]], *, name: str) -> None:
        """Run ``function`` in a task; raises `NodeClosed` when the node or client ends."""
        if self._has_ended:
            raise NodeClosed("this node or client has ended")
        context = copy_context()

        async def run() -> None:
            await function()

        def begin(nursery: Nursery) -> None:
            context.run(nursery.start_soon, run, name=name)

        if self._nursery is None:
            self._early.append(begin)
        else:
            begin(self._nursery)
