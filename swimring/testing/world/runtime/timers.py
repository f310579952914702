"""Finds the timers of a simulation, and those among them that only drive swimring's periodic background work.

A timer is the sleep of a task, or the deadline of a cancel scope. To skip idle time, a simulation moves the clock
forward and postpones the timers of periodic work, such as gossip. It recognises them by two context managers of
`swimring._internal.upkeep`, the marks: a task waits for its next round within ``Upkeep``, and code that has to learn of
a skip registers a callback with ``OnSkip``.

The marks do nothing by themselves. A simulation replaces their methods while it runs, so that a production node pays
for no bookkeeping.
"""

# ruff: noqa: SLF001 - Trio has no public view of its timers

import math
import threading
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any, Final

import trio

from swimring._internal.await_frames import await_frames
from swimring._internal.upkeep import LeaseId, OnSkip, Upkeep

from .killed_tasks import is_killed
from .trio_internals import scheduler
from .virtual_clock import Sleeper, Timer, VirtualClock

_SLEEPS: Final = frozenset({VirtualClock.sleep_until.__code__, trio.sleep_until.__code__})
"""The functions in which a task sleeps. A module that imported Trio's own before the simulation still calls that."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkedWait:
    """A task within a block of `Upkeep`."""

    upkeep: Upkeep
    task: Any
    around: Any
    """The status of the innermost cancel scope around the block."""
    began: float

    @property
    def timer(self) -> Timer | None:
        """The timer that the block marks: its outermost cancel scope, or the task's sleep if it has opened none."""
        status = self.task._cancel_status
        timer = sleeper_of(self.task)
        # Trio keeps a "status" for each open cancel scope. Walk outwards through those that were opened in the block.
        while status is not self.around and status is not None:
            status, timer = status._parent, status._scope
        return timer


class Marks:
    """The blocks of `Upkeep` and `OnSkip` that tasks of one simulation are in."""

    def __init__(self) -> None:
        self._waits: dict[Upkeep, MarkedWait] = {}
        self._listeners: dict[OnSkip, trio.lowlevel.Task] = {}

    def replacements(self) -> Iterator[tuple[type, str, Callable[..., None]]]:
        """Yield the methods by which the blocks report to this object, each with its class and name."""
        thread = threading.get_ident()  # real nodes in other threads enter these blocks too

        def begin_wait(upkeep: Upkeep) -> None:
            if threading.get_ident() == thread and trio.lowlevel.in_trio_task():
                task: Any = trio.lowlevel.current_task()
                began = trio.current_time()
                self._waits[upkeep] = MarkedWait(upkeep=upkeep, task=task, around=task._cancel_status, began=began)

        def listen(listener: OnSkip) -> None:
            if threading.get_ident() == thread and trio.lowlevel.in_trio_task():
                self._listeners[listener] = trio.lowlevel.current_task()

        def leave(block: Any, *_error: object) -> None:
            self._waits.pop(block, None)
            self._listeners.pop(block, None)

        yield from ((Upkeep, "__enter__", begin_wait), (Upkeep, "__exit__", leave))
        yield from ((OnSkip, "__enter__", listen), (OnSkip, "__exit__", leave))

    def waits(self) -> list[MarkedWait]:
        """Return the marked waits. A killed process never leaves its blocks, so they are dropped here."""
        self._waits = {upkeep: wait for upkeep, wait in self._waits.items() if not is_killed(wait.task)}
        return list(self._waits.values())

    def announce(self, seconds: float, renewed: Collection[LeaseId]) -> None:
        """Tell the blocks of `OnSkip` that ``seconds`` were skipped, and which leases count as renewed meanwhile."""
        self._listeners = {listener: task for listener, task in self._listeners.items() if not is_killed(task)}
        for listener in self._listeners:
            listener.callback(seconds, renewed)


def all_timers(clock: VirtualClock) -> Iterator[tuple[float, Timer]]:
    """Yield every timer with its end."""
    yield from clock._due_sleepers()
    for due, _, scope in scheduler.GLOBAL_RUN_CONTEXT.runner.deadlines._heap:
        if due == scope._registered_deadline:  # the heap keeps the earlier deadlines of a scope, too
            yield due, scope


def timers_of(task: Any) -> Iterator[tuple[float, Timer]]:
    """Yield the sleep of ``task`` and the deadlines around it, from the inside out, each with its end."""
    if (sleeper := sleeper_of(task)) is not None:
        yield sleeper.due, sleeper
    status = task._cancel_status
    while status is not None:
        if status._scope._registered_deadline < math.inf:
            yield status._scope._registered_deadline, status._scope
        status = status._parent


def sleeper_of(task: Any) -> Sleeper | None:
    """Return the sleep of ``task``, unless it waits for something else or in a cancel scope of Trio's own sleep."""
    data = task.custom_sleep_data
    return data if isinstance(data, Sleeper) else None


def end_of_sleep(task: trio.lowlevel.Task) -> float | None:
    """Return when the sleep of ``task`` ends; None if it waits for something else, or forever."""
    if any(frame.f_code in _SLEEPS for frame, _ in await_frames(task)):
        return next((due for due, _ in timers_of(task) if due < math.inf), None)
    return None


def task_of(timer: Timer) -> trio.lowlevel.Task | None:
    """Return the oldest of the tasks that ``timer`` would wake."""
    if isinstance(timer, Sleeper):
        return timer.task
    statuses: list[Any] = [timer._cancel_status]
    for status in statuses:
        statuses += status._children
    return min((task for status in statuses for task in status._tasks), key=hash, default=None)
