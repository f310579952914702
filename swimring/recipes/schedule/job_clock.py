"""The calendar of the recipe `Schedule`: when a job is due, and what to do about runs that were missed.

`JobTimes` computes the times of a job from its interval or its cron expression. `JobRecord` is the stored state of one
job: the runs that are due and have not begun, and how the last ones have ended. After an outage, it decides which of
the missed runs are made up for.

This file reads no clock and starts no task. The time is an argument, so tests can try any date.
"""

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Any, Final, Literal, get_args
from zoneinfo import ZoneInfo

from swimring import ConfigError, MissingExtra

MissedRuns = Literal["once", "all", "skip"]
"""What becomes of runs that could not start in time."""

MOST: Final = 100
"""Runs that are made up for, or counted as missed, at a time."""
ON_TIME: Final = 60.0
"""Seconds after its time in which a run is not late. That leaves time to replace the node of a lost machine."""
LONGEST: Final = 366 * 86_400.0
"""Seconds of the longest interval."""
MAX_NAME: Final = 128
"""Characters of the name of a job."""
REST: Final = timedelta(hours=1)
"""A run whose nodes keep dying is retried only a few times in a row. After this time it begins once more."""
CLOCKS_DIFFER: Final = timedelta(seconds=30)
"""How far a clock may be behind without counting as set back. Within that, no job runs twice for one time."""

_START: Final = datetime.fromtimestamp(0, UTC)
_FIELDS: Final = 5


@dataclass(frozen=True, slots=True)
class JobTimes:
    """When a job is due. All methods take and return UTC, because daylight saving breaks sums of local times.

    Attributes:
        cron: a cron expression; empty if the job has an interval.
        every: an interval in seconds, counted from the start of 1970. So an hourly job runs on the hour.
        zone: the time zone of the expression, and of the times that users see.
        missed: what becomes of runs that could not start in time.
        late: seconds after its time for which a missed run may still start.
    """

    cron: str = ""
    every: float = 0.0
    zone: str = "UTC"
    missed: MissedRuns = "once"
    late: float | None = None

    def check(self, setting: str) -> None:
        """Check all fields. ``setting`` begins the text of errors.

        Raises:
            ConfigError: one of them is wrong.
            MissingExtra: there is a cron expression, and the extra ``cron`` is not installed.
        """
        if bool(self.cron) == bool(self.every):
            found = f"{self.cron!r} and every={self.every}" if self.cron else None
            raise ConfigError(setting, found, "a cron expression such as '0 3 * * *', or every=SECONDS")
        if self.every and not _is_between(1, self.every, LONGEST):
            raise ConfigError(f"{setting}: every", self.every, "seconds, from 1 to a year")
        if self.missed not in get_args(MissedRuns):
            raise ConfigError(f"{setting}: missed", self.missed, "'once', 'all' or 'skip'")
        if self.late is not None and self.missed == "skip":
            raise ConfigError(f"{setting}: late", self.late, "missed='skip' makes up for no run, however late")
        if self.late is not None and not _is_between(ON_TIME, self.late, math.inf):
            raise ConfigError(f"{setting}: late", self.late, f"seconds, from {ON_TIME:g} on")
        if self.cron:
            self._check_cron(f"{setting}: cron expression")

    def _check_cron(self, setting: str) -> None:
        if len(str(self.cron).split()) != _FIELDS:
            allowed = "minute, hour, day of the month, month, day of the week, as in '0 3 * * *'; every= has seconds"
            raise ConfigError(setting, self.cron, allowed)
        try:
            self.after(_START)
        except StopIteration:
            raise ConfigError(setting, self.cron, "a time that exists") from None
        except ValueError as error:
            raise ConfigError(setting, self.cron, str(error)) from None

    def after(self, time: datetime) -> datetime:
        """Return the first time after ``time`` at which the job is due."""
        return next(self._from(time))

    def between(self, first: datetime, last: datetime) -> list[datetime]:
        """Return the times from ``first`` to ``last`` at which the job is due: the newest `MOST`."""
        span = timedelta(minutes=MOST)
        while True:  # from behind, because a job that is due each minute may have been away for a year
            start = max(first - timedelta(microseconds=1), last - span)
            found = list(takewhile(lambda time: time <= last, self._from(start)))
            # `start` lies before `first` only when the span has reached all the way back.
            if len(found) >= MOST or start < first:
                return found[-MOST:]
            span *= 2

    def _from(self, time: datetime) -> Iterator[datetime]:
        if self.cron:
            # At the end of summer time, an hour comes twice, and the next time can be one before this one.
            dues = (due.astimezone(UTC) for due in _read_cron(self.cron, time.astimezone(ZoneInfo(self.zone))))
            yield from (due for due in dues if due > time)
            return
        step = timedelta(seconds=self.every)
        time = _START + (time - _START) // step * step
        while True:
            time += step
            yield time


# These two check types as well as values, because a program may read its jobs from a configuration file.


def is_name(name: object) -> bool:
    """Return whether a job can have that name."""
    return isinstance(name, str) and 0 < len(name) <= MAX_NAME and name.isprintable()


def _is_between(least: float, seconds: object, most: float) -> bool:
    return isinstance(seconds, int | float) and least <= seconds <= most


def _with_sunday_last(expression: str) -> str:
    """Write Sunday as 7 where it ends a range of days, as in ``SAT-SUN``. cronsim reads its name as 0."""
    *others, days = expression.split()
    days = re.sub(r"(?i)\b(MON|TUE|WED|THU|FRI|SAT|[1-6])-(SUN|0)\b", r"\1-7", days)
    return " ".join([*others, days])


def _read_cron(expression: str, after: datetime) -> Iterator[datetime]:
    """Return an iterator over the times of a cron expression.

    Raises:
        ValueError: it is malformed.
        MissingExtra: the package that reads it is not installed.
    """
    try:
        from cronsim import CronSim, CronSimError  # noqa: PLC0415 - an optional dependency
    except ImportError as missing:
        raise MissingExtra("cron", "cronsim") from missing
    try:
        return CronSim(_with_sunday_last(expression), after)
    except CronSimError as error:
        raise ValueError(str(error)) from None


@dataclass(frozen=True, slots=True)
class DueRun:
    """A run that has not begun.

    Attributes:
        due: its time.
        missed: the times since the last run that got no run of their own.
        is_asked: whether a user has started it, so that it is never late.
    """

    due: datetime
    missed: int = 0
    is_asked: bool = False


@dataclass(frozen=True, slots=True)
class RunStatus:
    """What is known of a run that has begun.

    Attributes:
        due: its time.
        missed: as `Run.missed`.
        attempt: as `Run.attempt`.
        node: where it runs, or ran last.
        began: when this attempt began.
        saved: what `Run.save` has committed; None after the end.
        ended: when it ended; None before.
        error: the error that ended it; empty if it succeeded.
    """

    due: datetime
    missed: int
    attempt: int
    node: str
    began: datetime
    saved: Any = None
    ended: datetime | None = None
    error: str = ""

    def in_zone(self, zone: ZoneInfo) -> RunStatus:
        """Return the same with the times of ``zone``."""
        ended = None if self.ended is None else self.ended.astimezone(zone)
        return replace(self, due=self.due.astimezone(zone), began=self.began.astimezone(zone), ended=ended)


@dataclass(slots=True)
class JobRecord:
    """The state of a job, which moves with its key."""

    times: JobTimes | None = None
    """None before the job is planned."""
    next: datetime = _START
    """The next time at which the job is due. `look` has turned all earlier times into runs, or counted them."""
    missed: int = 0
    """Times since the last run that got no run."""
    waiting: list[DueRun] = field(default_factory=list)
    """Runs that have not begun, the oldest first."""
    running: RunStatus | None = None
    last: RunStatus | None = None
    """The last run that ended."""

    def is_only_planned(self) -> bool:
        """Return whether the record holds only what any node makes at its start: no run has begun or was asked for."""
        return self.running is None and self.last is None and not any(run.is_asked for run in self.waiting)

    def plan(self, times: JobTimes, *, now: datetime) -> bool:
        """Let ``times`` count from now on; return whether they are new."""
        if times == self.times:
            return False
        self.look(now=now)  # what was due until now stays due
        self.times, self.next = times, times.after(now)
        return True

    def rewind(self, *, now: datetime) -> bool:
        """Plan anew if a clock that was ahead has planned the next time; return whether it has."""
        if self.times is None or self.next <= self.times.after(now + CLOCKS_DIFFER):
            return False
        self.next = self.times.after(now)
        if self.running is not None:
            self.running = replace(self.running, began=min(self.running.began, now))
        return True

    def look(self, *, now: datetime) -> None:
        """Add the runs that are due."""
        if self.times is None or now < self.next:
            return
        for due in self.times.between(self.next, now):
            self.waiting.append(DueRun(due, self.missed))
            self.missed = 0
        self.next = self.times.after(now)
        self._drop_late(now=now)
        while len(self.waiting) > (MOST if self.times.missed == "all" else 1):
            self._drop_first()

    def _drop_late(self, *, now: datetime) -> None:
        """Drop the runs for which it is too late, except those that a user has started."""
        times = self.times
        if times is None:
            late = None
        elif times.missed == "skip":
            late = ON_TIME
        else:
            late = times.late
        while late and self.waiting and not self.waiting[0].is_asked:
            if (now - self.waiting[0].due).total_seconds() <= late:
                break
            self._drop_first()

    def _drop_first(self) -> None:
        """Drop the oldest run that waits. The next one counts it as missed."""
        dropped, *self.waiting = self.waiting
        missed = dropped.missed + 1
        if not self.waiting:
            self.missed += missed
            return
        first = self.waiting[0]
        is_asked = first.is_asked or dropped.is_asked
        self.waiting[0] = replace(first, missed=first.missed + missed, is_asked=is_asked)

    def add(self, *, now: datetime) -> None:
        """Add a run that is due now, unless one waits already."""
        first, *others = self.waiting or [DueRun(now)]
        self.waiting = [replace(first, is_asked=True), *others]

    def may_begin(self, *, now: datetime) -> bool:
        """Return whether to start a run: a waiting one if none is in progress, or the unfinished one after `REST`.

        A run whose node has died is repeated without this check, but only a few times in a row.
        """
        return bool(self.waiting) if self.running is None else now >= self.running.began + REST

    def begin(self, *, node: str, now: datetime) -> RunStatus | None:
        """Begin the run that has ended with its node, or else the next one; return None if there is none."""
        if self.running is not None:
            self.running = replace(self.running, attempt=self.running.attempt + 1, node=node, began=now)
            return self.running
        self._drop_late(now=now)  # the last run may have taken long
        if self.waiting:
            first, *self.waiting = self.waiting
            self.running = RunStatus(first.due, first.missed, attempt=1, node=node, began=now)
        return self.running

    def end(self, *, error: str, now: datetime) -> None:
        """End the current run."""
        if self.running is not None:
            self.last = replace(self.running, saved=None, ended=now, error=error)
            self.running = None

    def drop_runs(self, *, now: datetime) -> bool:
        """Give up the current run, and count the due ones as missed; return whether there were any."""
        is_due = self.times is not None and self.next <= now  # `state due` lists it even if its run would be too late
        had_runs = is_due or self.running is not None or bool(self.waiting)
        self.look(now=now)
        self.end(error="dropped by an operator", now=now)
        while self.waiting:
            self._drop_first()
        return had_runs
