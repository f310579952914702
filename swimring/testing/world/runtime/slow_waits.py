"""Say why a long wait of a test takes long in real time: what has most often kept the clock from skipping.

A simulated cluster skips idle time, so that a sleep of days takes moments. A timer or a call in flight can prevent a
skip, and is then an obstacle. This file counts the obstacles during one wait, and prints the most frequent one. It only
watches. It has no task, timer or logger, so the run of a seed is the same whether it prints or not.
"""

import contextlib
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from .refusals import allow
from .task_gate import host_of
from .timers import end_of_sleep, task_of
from .virtual_clock import Timer
from .watchdog import location_of

HOUR: Final = 3_600.0
EXPLAIN_AFTER: Final = 10.0
"""Real seconds in one wait after which the test explains itself."""
_COUNT_AFTER: Final = 1.0
"""Real seconds in one wait after which obstacles are counted. Finding the line of a timer is too slow for all waits."""
_ROUNDING: Final = 1e-6

_printers: list[Callable[[str], None]] = [lambda text: print(text, file=sys.stderr)]  # noqa: T201 - no logger: see above


@contextlib.contextmanager
def explaining_to(printer: Callable[[str], None]) -> Iterator[None]:
    """Give explanations to ``printer`` within the block, and not to the standard error stream."""
    _printers.append(printer)
    try:
        yield
    finally:
        _printers.pop()


def _real_time() -> float:
    with allow("the time only decides when an explanation is printed"):
        return time.monotonic()  # noqa: TID251 - real seconds are the subject


@dataclass(slots=True)
class _Series:
    """The ends of the timers at one line on one host."""

    first: float
    last: float
    gaps: int = 0
    """The number of intervals between ``first`` and ``last``, from which the period of the timer is estimated."""


class SlowWait:
    """The current wait of the task that has opened a cluster, and what has prevented skips during it."""

    def __init__(self, task: Any, *, first_hour_ends: float) -> None:
        self._task = task
        self._first_hour_ends = first_hour_ends
        self._has_explained = False
        self._number = -1
        self._began = 0.0
        self._really_began: float | None = None
        self._obstacles = Counter[str]()
        self._series = defaultdict[str, dict[str, _Series]](dict)

    def follow(self, now: float) -> None:
        """Notice if the task has begun another wait. Call it whenever all tasks wait."""
        if (number := self._task._schedule_points) != self._number:  # noqa: SLF001 - Trio has no public count of steps
            self._number = number
            self._began = now
            self._really_began = None
            self._obstacles.clear()
            self._series.clear()

    def note(self, now: float, reason: str, timers: Callable[[], Iterable[tuple[float, Timer]]] = tuple) -> None:
        """Count an obstacle, and print the most frequent one if the wait has lasted long enough.

        The obstacles are the ``timers``; ``reason`` counts only if there is none.
        """
        if self._has_explained or not self._is_long(now):
            return
        if self._really_began is None:
            self._really_began = _real_time()
        if (seconds := _real_time() - self._really_began) < _COUNT_AFTER:
            return
        self._obstacles.update(dict.fromkeys(self._locations(timers()), 1) or [reason])
        if seconds >= EXPLAIN_AFTER:
            self._has_explained = True
            with allow("printing changes nothing in the simulation"):
                _printers[-1](f"after {seconds:.0f} real seconds, {self._progress(now)}. {self._cause()}")

    def _is_long(self, now: float) -> bool:
        """Return whether the test is past its first virtual hour, or in a sleep of at least an hour."""
        return now >= self._first_hour_ends or (end_of_sleep(self._task) or 0.0) - self._began >= HOUR - _ROUNDING

    def _locations(self, timers: Iterable[tuple[float, Timer]]) -> Iterator[str]:
        """Yield the line at which each timer waits, and record its end."""
        for due, timer in timers:
            if (task := task_of(timer)) is not None:
                location = location_of(task)[1]
                series = self._series[location].setdefault(host_of(task) or "the test", _Series(due, due))
                if due > series.last:
                    series.last = due
                    series.gaps = series.gaps + 1
                yield location

    def _progress(self, now: float) -> str:
        end = end_of_sleep(self._task)
        total = "" if end is None else f" of {round((end - self._began) / HOUR, 1):g}"
        return f"{(now - self._began) / HOUR:.1f}{total} hours have passed"

    def _cause(self) -> str:
        [(cause, _)] = self._obstacles.most_common(1)
        if by_host := self._series.get(cause):
            most = max(by_host.values(), key=lambda series: series.gaps)
            every = f"every {(most.last - most.first) / most.gaps:.1f} s " if most.gaps else ""
            cause = f"{every}a timer ends at {cause} ({', '.join(sorted(by_host))})"
        return f"Time cannot be skipped:\n    {cause}"
