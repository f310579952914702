"""The owner of a client's tasks on asyncio, where they need no block, and where the program may cancel them.

One more task, the *sentinel*, only waits to be cancelled with all others. It solves two races:

- Cancelled tasks run in any order, so a worker's clean-up may make a call before any task of the client has noticed its
  cancellation. But `asyncio.Task.cancel` at once cancels the future that its task awaits, and that future reports it.
- `asyncio.run` waits only for the tasks that it has cancelled, and not for those that such a call starts. The sentinel
  is one of the former. So it waits for the clean-ups, and then ends what they have opened.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine
    from contextlib import AbstractAsyncContextManager

_SENTINEL: Final = "swimring sentinel"
_CLEAN_UP_WITHIN: Final = 10.0
"""Seconds for which a sentinel waits for the clean-ups. One of them may itself wait for all tasks."""


class _Alarm(asyncio.Future[None]):
    """The future that a sentinel awaits."""

    def __init__(self, on_cancel: Callable[[], None]) -> None:
        super().__init__()
        self._on_cancel = on_cancel
        self.is_end_of_loop = False

    def cancel(self, msg: Any = None) -> bool:
        if not self.done():
            self.is_end_of_loop = not self.get_loop().is_running()  # `asyncio.run` cancels while its loop is stopped
            self._on_cancel()
        return super().cancel(msg)


class AsyncioTasks:
    """The `TaskOwner` on asyncio."""

    def __init__(self, *, on_cancel: Callable[[], None], on_loop_end: Callable[[], Awaitable[None]]) -> None:
        """See `new_task_owner`."""
        self._on_cancel = on_cancel
        self._on_loop_end = on_loop_end
        self._tasks: set[asyncio.Task[None]] = set()  # asyncio itself has only weak references
        self._sentinels: dict[asyncio.Task[None], _Alarm] = {}

    def open_block(self) -> AbstractAsyncContextManager[None]:
        """Open nothing, so any task can end the block of the client, as with a fixture of pytest-asyncio."""
        return nullcontext()

    def cancel_block(self) -> None:
        """Do nothing: the block has no scope, and its next call raises `NodeClosed`."""

    def start(self, function: Callable[[], Coroutine[Any, Any, None]], on_end: Callable[[], None]) -> None:
        """See `TaskOwner.start`."""
        # Not `create_task`: an eager task factory would run the first step inside the caller.
        if all(alarm.done() or sentinel.cancelling() for sentinel, alarm in self._sentinels.items()):
            alarm = _Alarm(self._on_cancel)
            sentinel = asyncio.Task(self._stand_by(alarm), name=_SENTINEL)
            self._sentinels[sentinel] = alarm
            sentinel.add_done_callback(self._sentinels.pop)
        task = asyncio.Task(function(), name="swimring client")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _task: on_end())

    async def _stand_by(self, alarm: _Alarm) -> None:
        try:
            await alarm
        except asyncio.CancelledError:
            if alarm.is_end_of_loop and await _wait_clean_ups():
                await self._on_loop_end()
            raise

    def release(self) -> None:
        """Let the sentinel end."""
        for alarm in self._sentinels.values():
            if not alarm.done():
                alarm.set_result(None)

    async def wait_released(self) -> None:
        """Wait for each sentinel that `release` has ended. A cancelled one may be waiting for the current task."""
        released = [sentinel for sentinel, alarm in self._sentinels.items() if alarm.done() and not alarm.cancelled()]
        if released:
            await asyncio.wait(released)


async def _wait_clean_ups() -> bool:
    """Wait for the cancelled tasks, except the sentinels of all clients. Return whether they have ended in time."""
    cancelled = {task for task in asyncio.all_tasks() if task.cancelling() and task.get_name() != _SENTINEL}
    if cancelled:
        await asyncio.wait(cancelled, timeout=_CLEAN_UP_WITHIN)
    return all(task.done() for task in cancelled)
