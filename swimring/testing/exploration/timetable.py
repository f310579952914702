"""When the calls and sleeps of an explored test end.

A plain test sleeps to say "until the work in the background is done". That takes longer after a fault, so its sleeps
are stretched. But then a test of expiry fails from the delay alone. A *control run* detects this: it has no fault, and
follows the timetable of the trial that failed.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, TypeAlias, cast

import trio

from swimring.testing.runtime.fault_points import package_of
from swimring.testing.runtime.timers import end_of_sleep, timers_of

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping

    from swimring.testing.runtime.virtual_clock import Timer, VirtualClock

Wait: TypeAlias = "tuple[Hashable, int]"
"""A call or the line of a sleep, and which time this is. A loop that polls more often thus shifts no other wait."""

_SLEEP_ITSELF: Final = ("trio.", "anyio.", "swimring.testing.runtime.")


class Timetable(trio.abc.Instrument):
    """Records when the waits of one run end, and stretches the sleeps of the test's main task."""

    def __init__(self, followed: Mapping[Wait, float]) -> None:
        """Serve the current task. No wait ends earlier than it does in ``followed``."""
        self.ends: dict[Wait, float] = {}
        self._followed = followed
        self._counts: Counter[Hashable] = Counter()
        self._test = trio.lowlevel.current_task()
        self._sleep: tuple[Wait, Timer] | None = None
        self._recovered_at = 0.0

    def begin(self, what: Hashable) -> tuple[Wait, float]:
        """Return the next wait for ``what``, and the time before which it must not end."""
        self._counts[what] += 1
        wait = what, self._counts[what]
        return wait, self._followed.get(wait, 0.0)

    def end(self, wait: Wait) -> None:
        """Record that ``wait`` ends now."""
        self.ends[wait] = trio.current_time()

    def stretch_sleeps(self, until: float) -> None:
        """Let the current sleep of the test, and all later ones, last at least ``until`` that time."""
        self._recovered_at = max(self._recovered_at, until)
        self._postpone(self._recovered_at)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Follow the test into and out of its sleeps."""
        if task is not self._test:
            return
        if self._sleep is not None:
            self.end(self._sleep[0])
            self._sleep = None
        if (line := _line_of_sleep(task)) is not None:
            wait, due = self.begin(line)
            _, timer = next(timers_of(task))
            self._sleep = wait, timer
            self._postpone(max(due, self._recovered_at))

    def _postpone(self, until: float) -> None:
        if self._sleep is not None:
            cast("VirtualClock", trio.lowlevel.current_clock())._postpone(self._sleep[1], until)  # noqa: SLF001


def _line_of_sleep(task: trio.lowlevel.Task) -> Hashable | None:
    """Return where ``task`` sleeps, unless swimring does: a back-off, or a simulated handshake, keeps its length."""
    if end_of_sleep(task) is None:
        return None
    for frame, line in reversed(list(task.iter_await_frames())):
        if frame.f_code is trio.lowlevel.checkpoint.__code__:
            return None  # a sleep of no length has no timer
        if not str(frame.f_globals.get("__name__")).startswith(_SLEEP_ITSELF):
            return None if package_of(frame) == "swimring" else (frame.f_code, line)
    return None
