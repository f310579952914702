"""Waits with one time limit, which share a timer. A cancel scope and an event for each would slow down every write.

All waits are equally long, so they end in the order in which they began, and the timer looks only at the oldest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import trio

from swimring._internal.clean_tasks import start_clean
from swimring.rpc import TRIO

if TYPE_CHECKING:
    from swimring.ownership.leases.context import Context


class Signal:
    """Wakes one task, as a condition variable does: `notify` has no effect while no task waits."""

    waiter: Any = None
    """The waiting task, which `TRIO.park` sets and clears."""

    def notify(self) -> None:
        """Wake the task that waits."""
        if self.waiter is not None:
            TRIO.wake(self)

    async def wait(self) -> None:
        """Wait for the next `notify`."""
        await TRIO.park(self)


class TimedWaits:
    """Ends each wait after ``limit`` seconds. Its task runs in the nursery of ``context`` while there are waits."""

    def __init__(self, context: Context, limit: float) -> None:
        self._context = context
        self._limit = limit
        self._deadlines: dict[Signal, float] = {}
        self._has_timer = False

    async def wait_or_time_out(self, signal: Signal) -> None:
        """Wait until ``signal`` is notified or the limit has passed."""
        self._deadlines[signal] = self._context.now() + self._limit
        if not self._has_timer:
            self._has_timer = True
            start_clean(self._context.nursery, self._run_timer, name="swimring replication timer")
        try:
            await TRIO.park(signal)
        finally:
            self._deadlines.pop(signal, None)

    async def _run_timer(self) -> None:
        while self._deadlines:
            oldest, deadline = next(iter(self._deadlines.items()))
            if trio.current_time() < deadline:
                await trio.sleep_until(deadline)
            else:
                del self._deadlines[oldest]
                oldest.notify()
        self._has_timer = False
