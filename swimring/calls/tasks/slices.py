"""Spreads the work for a crowd of tasks over iterations of the event loop.

An event loop runs all tasks that are ready before it reads a socket again. A lost connection concerns up to 10,000
streams. If their tasks were woken together, the process would answer no call and no probe for a second.

A *step* is a function that wakes or cancels one task, and a *slice* is the steps of one iteration. Slices are counted
and not timed, because the work follows later, in the tasks.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import cycle, islice
from typing import Final

from .event_loop import EventLoop
from .fair_queue import FairLock

type Step = Callable[[], object]

FEW: Final = 8
"""Tasks of one connection that are woken at once. They cost about as much as the end of the connection itself."""
SLICE: Final = 32
"""Steps in one iteration."""


class Slices:
    """Runs steps for all connections of a node or client. Those that are lost together share each slice."""

    __slots__ = ("_sharing",)

    def __init__(self) -> None:
        self._sharing = 0

    async def run(self, steps: Iterator[Step], event_loop: EventLoop) -> None:
        """Run ``steps``, at least one in each iteration. A cancellation runs the rest at once, so no task hangs."""
        self._sharing += 1
        try:
            for step in steps:
                step()
                await event_loop.checkpoint()  # before the slice is divided, so that the others have joined
                run_at_once(islice(steps, (SLICE - 1) // self._sharing))
        finally:
            self._sharing -= 1
            run_at_once(steps)


def run_at_once(steps: Iterable[Step]) -> None:
    """Run ``steps`` in this iteration."""
    for step in steps:
        step()


class Turnstile:
    """Lets at most one slice of tasks go on in an iteration: for tasks that their own timers wake."""

    __slots__ = ("_event_loop", "_lanes")

    def __init__(self, event_loop: EventLoop) -> None:
        self._event_loop = event_loop
        self._lanes = cycle(FairLock(event_loop) for _ in range(SLICE))

    async def pass_through(self) -> None:
        """Wait behind the tasks that came earlier. Without a crowd, this is one checkpoint."""
        lane = next(self._lanes)
        if not lane.acquire_nowait():
            await lane.acquire()
        try:
            await self._event_loop.checkpoint()
        finally:
            lane.release()
