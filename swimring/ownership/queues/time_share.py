"""The share of the event loop that the consumers of a node get. On an overloaded node, calls go first.

Lanes are tasks, so the time slices of the workers do not bound them. A thousand lanes whose consumers compute would
run in one iteration of the loop, and the node would read no socket meanwhile.

Invariant: the lanes of a node take about one time slice in each iteration. While calls wait in the admission queue,
they take about a tenth of the time, so that no queue stands still.
"""

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final

import trio

from swimring._internal.clean_tasks import start_clean
from swimring.rpc import TIME_SLICE, StartedCoroutine, Workers

_CALLS_GET: Final = 9
"""Times the time of the lanes, on an overloaded node."""
_LONGEST_PAUSE: Final = 0.5
"""Seconds. The overload may be over long before a very slow step is made up for."""
_LEAST_STEP: Final = TIME_SLICE / 100
"""Seconds that a step is assumed to take at least. That bounds how many lanes go on together."""
_FADING: Final = 0.9
"""The weight of a long step after each further one."""


class TimeShare:
    """Times the *steps* of all lanes, the code between two waits, and lets lanes wait in line when a slice is spent."""

    def __init__(self, workers: Workers, nursery: trio.Nursery, now: Callable[[], float]) -> None:
        self._workers = workers
        self._nursery = nursery
        self._now = now
        self._spent = 0.0
        """Seconds of the steps since the line last moved."""
        self._step_began = 0.0
        self._long_step = _LEAST_STEP
        """Seconds of the longest recent step."""
        self._line = trio.lowlevel.ParkingLot()
        self._is_moving = False

    def timed(self, lane: Coroutine[Any, Any, None]) -> Awaitable[None]:
        """Return a lane whose steps count."""
        timed = StartedCoroutine(lane, None)
        timed.send = partial(self._run_step, lane.send)
        return timed

    def _run_step(self, send: Callable[[Any], Any], outcome: object) -> Any:
        began = self._step_began = self._now()
        try:
            return send(outcome)
        finally:
            del outcome  # the traceback of a cancellation has this frame, and that cycle would keep the lane's records
            took = self._now() - began
            self._spent += took
            self._long_step = max(took, self._long_step * _FADING, _LEAST_STEP)

    @property
    def is_slice_over(self) -> bool:
        """Whether the current lane has to `wait` before a further record of its window."""
        return self._spent + self._now() - self._step_began > TIME_SLICE

    @property
    def is_spent(self) -> bool:
        """Whether a lane has to `wait` before it begins a window. It overtakes neither lanes nor calls that wait."""
        return self._spent > TIME_SLICE or self._is_moving or self._workers.is_overloaded

    async def wait(self) -> None:
        """Wait in line for a later slice."""
        if not self._is_moving:
            self._is_moving = True
            start_clean(self._nursery, self._move_line, name="swimring time share")
        await self._line.park()

    async def _move_line(self) -> None:
        while self._line:
            if self._workers.is_overloaded:
                await trio.sleep(min(_CALLS_GET * self._spent, _LONGEST_PAUSE))
            self._spent = 0.0
            self._line.unpark(count=max(1, int(TIME_SLICE / self._long_step)))
            await trio.lowlevel.checkpoint()
        self._is_moving = False
