"""The wake-up of a task that works in a loop, and sleeps while it has nothing to do.

    while True:                             def add(self, job):
        await self._wakeup.wait()               self._jobs.append(job)
        await self._work_off_jobs()             self._wakeup.set()

This is an *auto-reset event*. A `set` while the task works is not lost: it ends the next `wait` at once.

Where any number of tasks wait for the next change of something, `trio_util.RepeatedEvent` fits instead. It wakes all
tasks that wait at that moment, and remembers nothing. What happens only once is a plain `trio.Event`.
"""

import trio


class Wakeup:
    """Wakes one task. Several calls of `set` before the task runs count as one."""

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event = trio.Event()

    def set(self) -> None:
        """End the current `wait`, or else the next one."""
        self._event.set()

    def is_set(self) -> bool:
        """Return whether the next `wait` would end at once."""
        return self._event.is_set()

    def clear(self) -> None:
        """Forget the earlier calls of `set`. The task calls this when it is about to look at all its work anyway."""
        if self._event.is_set():
            self._event = trio.Event()

    async def wait(self) -> None:
        """Wait for `set`, and use it up. A wait that is cancelled uses up nothing."""
        await self._event.wait()
        self.clear()

    async def wait_until_set(self) -> None:
        """Wait for `set`, and do not use it up. The task calls `clear` later, when it takes its work."""
        await self._event.wait()
