"""The queue from which a simulation delivers packets and wakes held tasks, each at its virtual time."""

import contextvars
import functools
import heapq
import itertools
import math
from collections.abc import Callable

import trio

from .virtual_clock import Alarm, VirtualClock


class DeliveryQueue:
    """A queue of functions, each called at its time; those of the same time in the order in which they were added.

    Each wake-up costs as much as several deliveries. With a ``resolution``, times are rounded up to its multiples, so
    that deliveries share wake-ups.
    """

    def __init__(self, *, resolution: float) -> None:
        self._resolution = resolution
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._context = contextvars.copy_context()
        self._failure: Exception | None = None
        self._failed = trio.Event()
        self._timer = _TaskTimer()
        self._next: Alarm | _TaskTimer = self._timer

    def schedule(self, due: float, deliver: Callable[[], None]) -> None:
        """Call ``deliver`` when Trio's clock shows ``due``."""
        if self._resolution:
            due = math.ceil(due / self._resolution) * self._resolution
        heapq.heappush(self._heap, (due, next(self._numbers), deliver))
        if due < self._next.due:
            self._next.due = due

    async def run(self) -> None:
        """Make deliveries until cancelled. Raises what a delivery raises."""
        clock = trio.lowlevel.current_clock()
        if isinstance(clock, VirtualClock):  # this clock calls a function between iterations of the event loop: cheaper
            alarm = self._next = clock.alarm(functools.partial(self._context.run, self._deliver_due))
            self._set_timer()
            try:
                await self._failed.wait()
            finally:
                clock.forget(alarm)
        while self._failure is None:
            self._deliver_due()
            await self._timer.wait()
        raise self._failure

    def _deliver_due(self) -> None:
        heap = self._heap
        now = trio.current_time()
        try:
            while heap and heap[0][0] <= now:
                heapq.heappop(heap)[2]()
        except Exception as error:  # noqa: BLE001 - an error in a fault of the user; `run` raises it
            self._failure = error
            self._failed.set()
        self._set_timer()

    def _set_timer(self) -> None:
        if self._heap and self._failure is None:
            self._next.due = self._heap[0][0]


class _TaskTimer:
    """The replacement of an `Alarm` for clocks other than `VirtualClock`: a task waits for it."""

    def __init__(self) -> None:
        self._scope = trio.CancelScope()

    @property
    def due(self) -> float:
        return self._scope.deadline

    @due.setter
    def due(self, due: float) -> None:
        self._scope.deadline = due

    async def wait(self) -> None:
        with self._scope:
            await trio.sleep_forever()
        self._scope = trio.CancelScope()
