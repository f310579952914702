"""The event loop of the resource `swimring.asyncio_loop` in a simulation: it has virtual time and no sockets.

The loop runs in a simulated thread, which alternates with Trio's event loop. Where asyncio would block in ``select``,
the thread lets Trio run until the timeout has passed in virtual time, or until another thread wakes the loop.
"""

import asyncio
import contextlib
import functools
import math
import selectors
from collections.abc import Callable
from typing import Any

import trio

from swimring.wakeup import Wakeup

from .task_gate import this_thread
from .threads import SimulatedThread
from .virtual_clock import SHORTEST_SLEEP


def start_virtual_loop(serve: Callable[[asyncio.AbstractEventLoop], None]) -> asyncio.AbstractEventLoop:
    """Return a new event loop, for which a simulated thread calls ``serve``."""
    loop = _VirtualLoop()
    SimulatedThread(
        functools.partial(serve, loop), lambda result: result.unwrap(), name="swimring asyncio"
    ).start_soon()
    return loop


class _VirtualLoop(asyncio.SelectorEventLoop):
    """A loop that waits in Trio's event loop, and not in the operating system."""

    def __init__(self) -> None:
        self._clock = trio.lowlevel.current_clock()
        self._token = trio.lowlevel.current_trio_token()
        self._waiting = _Selector()
        # asyncio wakes its loop through a pair of sockets, the "self pipe". The methods below replace that pair.
        super().__init__(self._waiting)

    def time(self) -> float:
        return self._clock.current_time()

    def call_later[*Ts](
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None
    ) -> asyncio.TimerHandle:
        if delay > 0:
            delay = max(delay, SHORTEST_SLEEP)
        return super().call_later(delay, callback, *args, context=context)

    def _make_self_pipe(self) -> None:
        pass

    def _close_self_pipe(self) -> None:
        pass

    def _write_to_self(self) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._waiting.wake)


class _Selector(selectors.SelectSelector):
    def __init__(self) -> None:
        super().__init__()
        self._woken = Wakeup()

    def wake(self) -> None:
        self._woken.set()

    def select(self, timeout: float | None = None) -> list[Any]:
        assert this_thread.simulated is not None
        with contextlib.suppress(trio.Cancelled):  # that of a kill; the resource ends the loop when it unwinds
            this_thread.simulated.wait(functools.partial(self._wait, math.inf if timeout is None else timeout))
        return []

    async def _wait(self, seconds: float) -> None:
        with trio.move_on_after(seconds, shield=True):
            await self._woken.wait()
        self._woken.clear()
