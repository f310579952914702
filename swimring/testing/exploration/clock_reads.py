"""Find the reads of the wall clock at which a machine whose clock is behind would turn the order of two times around.

    n1 stamps "lunch?" at 12:00:00.004
    n2 stamps "yes"    at 12:00:00.003    its clock is behind, so the answer sorts before its question

An exploration runs a test many times, each time with a fault at another point. The fault ``skew`` sets the clock back
for a read like that of n2, and this file decides which reads are such points.

Invariant: ``skew`` changes no duration that a program measures on one machine, and no time to live by more than a
moment. So it sets the clock only just behind the previous read, only for one task, and only during one call of the
test. A read is no point if:

- the same task has read the clock before in this call: it measures a duration;
- the previous read was for the same key on the same host, unless this read is a mere *stamp*. A stamp is taken in a
  later call of the test, by code that calculates no duration. The key could have moved in between, and then its stamps
  are out of order. A token bucket is spared: such a move only costs it a fraction of a token;
- its key has read this clock before, and the previous read is more than `_MOMENT` ago: it may end a duration that
  another call or task has begun, as a stopwatch does;
- the previous read is more than `_CLOSE_WITHIN` ago, or the test has read the clock since and may compare with it.
"""

from collections.abc import Hashable
from typing import Final, NamedTuple

import trio

from swimring.testing.world.runtime.fault_points import Lines, name_lines
from swimring.testing.world.runtime.task_gate import current_host

from .durations_in_source import calculates_durations
from .search.faults import CLOCK
from .search.script import NO_ANSWER, Action, Site, Step
lazy from .injector import Injector
lazy from .run_state import RunState

_CLOSE_WITHIN: Final = 0.25
"""Seconds. The clocks of real machines differ by that much, and tests of expiry leave a wider margin."""
_MOMENT: Final = 0.02
"""Seconds for the messages between two calls in a row. A longer gap is a wait, which a duration may have to include."""


class _Read(NamedTuple):
    at: float
    host: str
    key: Hashable
    """The service and the key of the innermost call that waits for its answer; None for a call without a key."""
    step: int
    """The number of the test's last call."""


class ClockReads:
    """The reads of the wall clock by the program in one run."""

    def __init__(self, run: RunState, injector: Injector) -> None:
        """Pass the points of ``run``."""
        self._run = run
        self._injector = injector
        self._previous: _Read | None = None
        self._readers: set[tuple[str, Hashable]] = set()
        """The host and the key of each read so far."""
        self._step: Step | None = None
        self._behind: dict[trio.lowlevel.Task, float] = {}
        """The tasks that have read the clock during that call of the test, each with the seconds that it is behind."""

    def read(self) -> float:
        """Record that the program reads the clock now, and return the seconds by which that clock is behind."""
        run = self._run
        if not trio.lowlevel.in_trio_task():
            return 0.0
        lines = run.points.calling_lines()
        if not lines:  # such as a library that stamps its log
            return 0.0
        host = current_host()
        if host is None:  # the test itself reads the clock
            self._previous = None
            return 0.0
        if run.latest is not self._step:
            self._step = run.latest
            self._behind.clear()

        task = trio.lowlevel.current_task()
        read = _Read(trio.current_time(), host, self._current_key(), run.number)
        previous = self._previous
        self._previous = read
        within = _MOMENT if (host, read.key) in self._readers else _CLOSE_WITHIN
        self._readers.add((host, read.key))
        # Only the first read of a task can be a point. Its later reads keep the same offset, so durations are right.
        if task in self._behind:
            return self._behind[task]
        self._behind[task] = 0.0
        if previous is None or read.at - previous.at > within:
            return 0.0
        action = _action_of(read, previous, lines)
        if action is None:
            return 0.0
        point = CLOCK + name_lines(lines[-1:])
        run.points.lines.setdefault(point, lines[-1:])
        # The fault of this run, if it is to begin at this point.
        due = run.pass_point(point, action, Site(name=point, lines=lines))
        if due is not None:
            self._injector.begin(due)
            self._behind[task] = read.at - previous.at + run.trial.skew
        return self._behind[task]

    def _current_key(self) -> Hashable:
        """Return the service and the key of the latest call without an answer, whose handler presumably reads."""
        for call in reversed(self._run.record.calls):
            if call.outcome == NO_ANSWER:
                service, _ = call.handler
                return None if call.key is None else (service, call.key)
        return None


def _action_of(read: _Read, previous: _Read, lines: Lines) -> Action | None:
    """Return the kind of point that ``read`` is; None if its clock is to agree with that of the ``previous`` one."""
    if read.host != previous.host or read.key != previous.key:
        return Action.CLOCK
    could_have_moved = read.key is not None and read.step != previous.step
    if could_have_moved and not calculates_durations(lines):
        return Action.STAMP
    return None
