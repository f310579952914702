"""Fail a simulation that would never end, and say where its tasks wait.

A deadlock is certain when every task waits and no timer is left that could wake one. Nodes and heartbeats always have
timers, so such a run fails at a limit of virtual time. Tasks that never wait stall the clock, so the iterations
of the event loop are counted.

`Watchdog.end` escalates. The first time, it records the failure and cancels the test. If tasks outlast that, each later
call interrupts them in spite of their shields, and after `_ROUNDS` of those it raises. A *killed* task is one of a
simulated process that has crashed.
"""

import contextlib
import math
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import trio

from swimring._internal.await_frames import await_frames
from swimring._internal.durations import Duration, to_seconds
from swimring.errors import ConfigError

from .call_sites import Origin, origin_of
from .killed_tasks import interrupt, is_killed, is_unwinding, living_tasks
from .refusals import is_allowed_in
from .task_gate import host_of
from .trio_internals import scheduler

BUSY_SECONDS: Final = 6 * 3600
"""The default limit. It counts only the virtual seconds in which a timer fires, so that a long sleep is no hang."""
ITERATIONS_AT_ONE_MOMENT: Final = 10_000_000
"""Iterations of the scheduler without a move of the clock, after which tasks count as spinning."""

_GRACE: Final = 600.0
"""Virtual seconds that cancelled tasks get for their cleanup, before their shields are ignored."""
_ROUNDS: Final = 100
"""How often shields are ignored before the event loop is abandoned."""
_MOST_LINES: Final = 100
_PLUMBING: Final = (str(Path(trio.__file__).parent), str(Path(__file__).parent), contextlib.__file__)
"""Code that says nothing about what a task waits for."""


class Deadlock(AssertionError):
    """The simulation would never end. The text says why, and where each task waits.

    Attributes:
        reason: how that was found.
        at: the virtual second.
        waits: a line for each place at which tasks wait; that of the test is the first.
    """

    def __init__(self, reason: str, at: float, waits: list[str]) -> None:
        """Report that at virtual second ``at`` the tasks wait at ``waits``."""
        super().__init__(reason, at, waits)
        self.reason = reason
        self.at = at
        self.waits = waits

    def __str__(self) -> str:
        return "\n    ".join([f"at {self.at:.3f} s {self.reason}. Tasks wait at:", *self.waits])


class Watchdog:
    """Ends one simulation if it is stuck.

    Attributes:
        failure: the reason for which it has ended the simulation.
        limit: the virtual time at which it does so; None for the default of `BUSY_SECONDS`.
    """

    def __init__(self, simulated_thread: type[threading.Thread]) -> None:
        """A new thread of another class than ``simulated_thread`` may yet wake a task."""
        self._simulated_thread = simulated_thread
        self.failure: Deadlock | None = None
        self.limit: float | None = None
        self._threads = set(threading.enumerate())
        self._second = -1
        self._busy_seconds = 0
        self._moment = 0.0
        self._iterations = 0
        self._rounds = 0

    @contextlib.contextmanager
    def limited(self, time_limit: Duration | None, *, now: float) -> Iterator[None]:
        """Fail ``time_limit`` virtual seconds from ``now`` if the block still runs then; None changes nothing.

        Raises:
            ConfigError: the limit is not above 0.
        """
        before = self.limit
        if time_limit is not None:
            seconds = to_seconds(time_limit, "time_limit")
            if not seconds > 0:
                raise ConfigError("time_limit", time_limit, "virtual seconds above 0, or math.inf")
            self.limit = now + seconds
        try:
            yield
        finally:
            self.limit = before if self.failure is None else self.limit

    def stops(self, due: float, *, is_own: bool, is_stuck: bool, skipped: float) -> bool:
        """Return whether the run ends instead of a jump of the clock.

        Args:
            due: the time of the next timer; infinite if there is none.
            is_own: whether that timer only watches the test, and so is no sign of progress.
            is_stuck: whether that is true of all timers.
            skipped: the seconds that the clock has skipped so far. They do not count as busy seconds.
        """
        if is_stuck and not self.may_be_woken():
            return self.end("every task waits, and no timer or packet is left that could wake one")
        if due == math.inf:
            return False
        if self.limit is not None:
            return due > self.limit and self.end("the test has not ended within its time_limit")
        if not is_own and (second := int(due - skipped)) != self._second:
            self._second = second
            self._busy_seconds = self._busy_seconds + 1
        return self._busy_seconds > BUSY_SECONDS and self.end(
            f"the test has not ended within {BUSY_SECONDS} busy seconds; time_limit= sets another limit"
        )

    def may_be_woken(self) -> bool:
        """Return whether the real world may wake a task."""
        new = (thread for thread in threading.enumerate() if thread not in self._threads)
        has_real_thread = not all(isinstance(thread, self._simulated_thread) for thread in new)
        return has_real_thread or any(map(is_allowed_in, living_tasks()))

    def count_iterations(self, iterations: int) -> None:
        """Add ``iterations`` of the scheduler, and end the run if too many have passed at one virtual moment."""
        now = trio.current_time()
        # The count begins anew whenever the clock has moved.
        self._moment, self._iterations = now, self._iterations + iterations if now == self._moment else 0
        if self._iterations > ITERATIONS_AT_ONE_MOMENT:
            self._iterations = 0
            self.end("tasks run on and on without waiting, so virtual time stalls")

    def end(self, reason: str) -> bool:
        """Cancel the test, or interrupt the tasks that have outlasted its cancellation. Always returns True."""
        runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        now = trio.current_time()
        self.limit = now + _GRACE
        if self.failure is None and not is_unwinding():
            self.failure = Deadlock(reason, now, _describe_waits())
            if runner.main_task_outcome is None:
                runner.main_task.parent_nursery.cancel_scope.cancel()
                return True
        self._rounds += 1
        if self._rounds > _ROUNDS:
            self.failure = self.failure or Deadlock("killed tasks do not end when they are cancelled", now, [])
            raise self.failure
        for task in sorted(runner.tasks, key=hash):
            if not _is_plumbing(task) and (is_unwinding() or not is_killed(task)):
                interrupt(task)
        return True


def _is_plumbing(task: trio.lowlevel.Task) -> bool:
    """Return whether ``task`` is one of Trio's own, or the one that waits for killed tasks."""
    return task.name.startswith(("<init>", "<TrioToken", "swimring.testing.world.runtime.killed_tasks"))


def _describe_waits() -> list[str]:
    """Return a line for each place at which tasks wait, with the user's code first."""
    locations: defaultdict[tuple[bool, str], Counter[str]] = defaultdict(Counter)
    for task in sorted(living_tasks(), key=hash):
        if not _is_plumbing(task):
            locations[location_of(task)][host_of(task) or "the test"] += 1
    lines = [
        f"{location} ({', '.join(host if count == 1 else f'{count} tasks of {host}' for host, count in hosts.items())})"
        for (_, location), hosts in sorted(locations.items(), key=lambda item: item[0][0])
    ]
    return lines if len(lines) <= _MOST_LINES else [*lines[:_MOST_LINES], f"{len(lines) - _MOST_LINES} more places"]


def location_of(task: trio.lowlevel.Task) -> tuple[bool, str]:
    """Return whether ``task`` is outside the user's code, and a text that says where it waits.

    The text names the innermost line of the user (or else of a library or swimring), and the function that this line
    awaits. Sorting by the first value puts the user's tasks first.
    """
    frames = [(frame.f_code, line) for frame, line in await_frames(task)]
    of_user = [index for index, (code, _) in enumerate(frames) if origin_of(code.co_filename) is Origin.USER]
    telling = [index for index, (code, _) in enumerate(frames) if not code.co_filename.startswith(_PLUMBING)]
    if not telling:
        return True, task.name
    index = (of_user or telling)[-1]
    code, line = frames[index]
    awaited = "".join(
        f", awaits {inner.co_qualname.rpartition('<locals>.')[2]}" for inner, _ in frames[index + 1 :][:1]
    )
    return not of_user, f"{code.co_filename}:{line}, in {code.co_qualname}{awaited}"
