"""The latest faults and the slowest recent calls of each handler on one node, for the dashboard's view of a handler.

Counts say that a handler is slow or fails. These two short lists say why: each *sample* of a call has its key, the line
that has raised, its trace, and the seconds in each phase. The slowest calls are kept by the minute, so that an old
incident does not hide a milder one that goes on now.

Most calls are neither faults nor among the slowest, and cost one comparison. The lists name keys and texts of errors,
so they are a part of the report of their own, which the access file closes to other teams.
"""

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import chain
from typing import Any, Final, get_args

import trio

from swimring._internal.call_timing import Phase, TimedCall
from swimring._internal.commands import is_own_call
from swimring._internal.key_lines import key_to_json
from swimring._internal.program_lines import line_of_error, sendable
from swimring.admin.inspection.node_reports import CauseRow, DelayRow, FailingRow
from swimring.identity import Key, key_bytes
from swimring.instrument import Instrument
from swimring.node import wiring_of
from swimring.observe.handler_stats import MAX_HANDLERS, SLOT, SLOTS
from swimring.observe.outcomes import ELSEWHERE, is_without_handler
from swimring.service import REMINDER_COMMAND
from swimring.tracing import Trace

from .findings.own_errors import LONG_WAIT, cause_of
from .traffic_rows import TrafficRows
from .workflow_report import FAILED_WITHIN

RECENT_CALLS: Final = "swimring.recent_calls"
"""The part of a node's report with the two lists of one handler."""
MOST_FAULTS: Final = 10
MOST_CAUSES: Final = 20
"""Causes of one handler. A further one replaces the one whose last call is oldest."""
SLOWEST_OF_A_MINUTE: Final = 5
MINUTES: Final = 5
LONG: Final = {"wait": 0.5, "load": 1.0, "commit": 0.25}
"""Seconds from which a phase is a *delay*. A handler's own time may be long by design."""
RECURRING: Final = 3
"""Delays in a minute that are reported. Every system has a few, so fewer count only if one is twice as long."""
MINUTE: Final = 60.0

_SHORTEST_DELAY: Final = min(LONG.values())
_FAILURES: Final = frozenset({"fault", "unclear"})


@dataclass(frozen=True, slots=True, kw_only=True)
class _Sample:
    ended: float
    seconds: float
    phases: dict[str, float]
    key: str | None
    peer: str
    outcome: str
    kind: str | None
    """The kind of its error, as in `Instrument.error_classified`."""
    line: str | None
    text: str | None
    trace_id: str | None
    is_stored: bool = False
    """Whether it is the failure of a reminder that its key stores. One that has set itself anew leaves none."""


@dataclass(slots=True)
class _Failures:
    """The calls of one handler that have failed in the same way."""

    last: _Sample
    counts: dict[float, int] = field(default_factory=dict)
    """By the slots in which `Traffic` counts all calls."""

    def add(self, sample: _Sample) -> None:
        self.last = sample
        slot = sample.ended // SLOT
        self.counts[slot] = self.counts.get(slot, 0) + 1
        if len(self.counts) > SLOTS:
            del self.counts[min(self.counts)]

    def count(self, now: float) -> int:
        return sum(calls for slot, calls in self.counts.items() if slot > now // SLOT - SLOTS)


@dataclass(slots=True)
class _Samples:
    """The lists of one handler."""

    faults: deque[_Sample] = field(default_factory=lambda: deque(maxlen=MOST_FAULTS))
    minutes: deque[list[_Sample]] = field(default_factory=lambda: deque(maxlen=MINUTES))
    """For each of the last minutes with calls, the slowest ones in order."""
    delays: dict[str, deque[_Sample]] = field(default_factory=dict)
    """By phase, the latest calls for which it was long."""
    failing: list[_Sample] = field(default_factory=list)
    """Of a reminder or a job, the latest faults whose key has had no success since."""
    causes: dict[tuple[str, str, str], _Failures] = field(default_factory=dict)
    """By cause, kind and outcome."""
    floor: float = -1.0
    """Until `minute_ends`, a successful call of at most so many seconds changes nothing here."""
    minute_ends: float = 0.0

    def add(self, sample: _Sample, *, is_awaited: bool) -> None:
        if sample.kind in _FAILURES:
            self.faults.append(sample)
        for phase, long in LONG.items():
            if is_awaited and sample.phases[phase] >= long:
                self.delays.setdefault(phase, deque(maxlen=RECURRING)).append(sample)
        if not self.minutes or sample.ended >= self.minute_ends:
            self.minutes.append([])
            self.minute_ends = sample.ended + MINUTE
            self.floor = -1.0
        slowest = self.minutes[-1]
        slowest.append(sample)
        slowest.sort(key=lambda listed: -listed.seconds)
        del slowest[SLOWEST_OF_A_MINUTE:]
        if len(slowest) == SLOWEST_OF_A_MINUTE:
            self.floor = min(slowest[-1].seconds, _SHORTEST_DELAY)

    def note_cause(self, cause: str, kind: str, sample: _Sample) -> None:
        name = cause, kind, sample.outcome
        failures = self.causes[name] = self.causes.pop(name, _Failures(sample))
        failures.add(sample)
        if len(self.causes) > MOST_CAUSES:
            del self.causes[next(iter(self.causes))]

    def note_attempt(self, attempt: _Sample) -> None:
        """Update `failing` with an attempt of a reminder or a job."""
        failing = [fault for fault in self.failing if attempt.ended - fault.ended < FAILED_WITHIN]
        if attempt.outcome == "ok":
            failing = [fault for fault in failing if fault.key != attempt.key]
        elif attempt.kind in _FAILURES:
            failing.append(attempt)
        self.failing = failing[-MOST_FAULTS:]
        if failing:
            self.floor = -1.0  # even the fastest success may end a failure


class RecentCalls(Instrument):
    """Keeps the samples of at most `MAX_HANDLERS` handlers. A further one replaces the one that is idle for longest."""

    def __init__(self, traffic: TrafficRows) -> None:
        """Name the handlers as the rows of `traffic` do."""
        self._traffic = traffic
        self._handlers: dict[tuple[str, str], _Samples] = {}
        self._now: Callable[[], float] = trio.current_time

    def _call_timed(
        self, ns: str, cmd: str, kind: str | None, seconds: float, describe: Callable[[], TimedCall]
    ) -> None:
        listed = self._handlers.get((ns, cmd))
        if listed is None and not self._is_offered(ns):  # the node only forwards it
            return
        if listed is None or seconds > listed.floor or kind in _FAILURES or self._now() >= listed.minute_ends:
            self._add(ns, cmd, kind, seconds, describe())

    def _is_offered(self, ns: str) -> bool:
        node = self._traffic.node
        return node is None or node.service(ns) is not None

    def _add(self, ns: str, cmd: str, kind: str | None, seconds: float, call: TimedCall) -> None:
        outcome = call.outcome
        if is_own_call(ns, cmd) or outcome in ELSEWHERE or is_without_handler(ns, outcome):
            return
        is_reminder = cmd.startswith(REMINDER_COMMAND)
        # The phases of streams and reminders add up over a long time, and no caller waits for their end.
        is_awaited = not (call.has_streams or is_reminder)
        is_stored = is_reminder and call.error is not None and self._is_stored(ns, cmd, call.key)
        if (job := self._traffic.job_of(ns, cmd, call.key)) is not None:
            cmd = job
            if call.error is not None and outcome == "ok":
                outcome = type(_first_of(call.error)).__name__
        error = _first_of(call.error) if call.error is not None and kind in _FAILURES else None
        trace = None if call.traceparent is None else Trace.read(call.traceparent)
        sample = _Sample(
            ended=self._now(),
            seconds=seconds,
            phases=call.phases,
            key=None if call.key is None else key_to_json(call.key),
            peer=call.peer.removesuffix(".here"),
            outcome=outcome,
            kind=kind,
            line=call.cancelled_at or (None if error is None else line_of_error(error)),
            text=None if error is None else _text_of(error),
            trace_id=None if trace is None else trace.trace_id,
            is_stored=is_stored,
        )
        listed = self._samples_of(ns, cmd)
        listed.add(sample, is_awaited=is_awaited)
        if kind is not None and kind in _FAILURES:
            listed.note_cause(_cause_of_call(call, error), kind, sample)
        if is_reminder:
            listed.note_attempt(sample)

    def _is_stored(self, ns: str, cmd: str, key: Key | None) -> bool:
        node = self._traffic.node
        serving = None if node is None else wiring_of(node).serving
        if serving is None or key is None:
            return False
        return serving.ownership.failing_work.has_failed((ns, key_bytes(key)), cmd.removeprefix(REMINDER_COMMAND))

    def _key_resource_failed(self, service: str, name: str, key: Key, error: Exception) -> None:
        """List the error as that of a background handler, though it has ended no call."""
        first = _first_of(error)
        sample = _Sample(
            ended=self._now(),
            seconds=0.0,
            phases=dict.fromkeys(get_args(Phase), 0.0),
            key=key_to_json(key),
            peer="",
            outcome=type(first).__name__,
            kind="fault",
            line=line_of_error(first),
            text=_text_of(first),
            trace_id=None,
        )
        listed = self._samples_of(service, f"resource {name}")
        listed.faults.append(sample)
        listed.note_attempt(sample)

    def _samples_of(self, ns: str, cmd: str) -> _Samples:
        handlers = self._handlers
        if (ns, cmd) not in handlers:
            # `trio.current_time` looks for the clock each time, and every further call reads it.
            self._now = trio.lowlevel.current_clock().current_time
            if len(handlers) >= MAX_HANDLERS:
                del handlers[min(handlers, key=lambda name: handlers[name].minute_ends)]
            handlers[ns, cmd] = _Samples()
        return handlers[ns, cmd]

    def report_calls(self, of: Mapping[str, Any]) -> dict[str, list[dict[str, Any]]]:
        """Return the lists of the handler ``cmd`` of ``ns``. Each sample has its ``age``, since clocks differ."""
        ns = str(of.get("ns"))
        listed = self._handlers.get((ns, str(of.get("cmd"))))
        # A view could not tell whether the keys of a removed service are the ids of runs, which are private.
        if listed is None or not self._is_offered(ns):
            return {"faults": [], "slowest": []}
        now = self._now()
        slow = [sample for minute in listed.minutes for sample in minute]
        # A finding leads here, so its calls are listed even if others were slower.
        for sample in chain(*listed.delays.values()):
            if sample not in slow:
                slow.append(sample)
        return {
            "faults": [_describe(sample, now) for sample in listed.faults],
            "slowest": [_describe(sample, now) for sample in slow if now - sample.ended < MINUTES * MINUTE],
        }

    def causes(self) -> list[CauseRow]:
        """Return why each handler has failed in the last minute."""
        now = self._now()
        return [
            CauseRow(
                ns=ns,
                cmd=cmd,
                cause=cause,
                kind=kind,
                outcome=outcome,
                calls=failures.count(now),
                peer=failures.last.peer,
                line=failures.last.line,
                age=now - failures.last.ended,
            )
            for (ns, cmd), listed in self._handlers.items()
            for (cause, kind, outcome), failures in listed.causes.items()
            if now - failures.last.ended < MINUTE
        ]

    def delays(self, late_between: Callable[[float, float], float]) -> list[DelayRow]:
        """Return each phase of each handler that was long in the last minute, with the most seconds in a sample.

        `late_between` returns for how long the event loop was late between two times.
        """
        since = self._now() - MINUTE
        rows = []
        for (ns, cmd), listed in self._handlers.items():
            for phase, latest in listed.delays.items():
                delays = [sample for sample in latest if sample.ended > since]
                recent = [sample for sample in chain(delays, *listed.minutes) if sample.ended > since]
                seconds = max((sample.phases[phase] for sample in recent), default=0.0)
                if len(delays) == RECURRING or seconds >= 2 * LONG[phase]:
                    longest = next(sample for sample in recent if sample.phases[phase] == seconds)
                    was_late = late_between(longest.ended - longest.seconds, longest.ended) >= seconds / 2
                    rows.append(DelayRow(ns=ns, cmd=cmd, phase=phase, seconds=seconds, was_loop_late=was_late))
        return rows

    def failing(self) -> list[FailingRow]:
        """Return the failing reminders and jobs. Their attempts are minutes apart, so the counts often have none."""
        since = self._now() - FAILED_WITHIN
        return [
            FailingRow(
                ns=ns,
                cmd=cmd,
                outcome=listed.failing[-1].outcome,
                is_stored=all(fault.is_stored for fault in listed.failing),
            )
            for (ns, cmd), listed in self._handlers.items()
            if listed.failing and listed.failing[-1].ended > since
        ]


def _cause_of_call(call: TimedCall, error: BaseException | None) -> str:
    if call.was_in_long_poll and call.outcome == "DeadlineExceeded":
        return LONG_WAIT
    return call.outcome if error is None else cause_of(error, has_streams=call.has_streams)


def _describe(sample: _Sample, now: float) -> dict[str, Any]:
    fields = asdict(sample)
    del fields["is_stored"]
    fields["age"] = now - fields.pop("ended")
    return fields


def _first_of(error: BaseException) -> BaseException:
    """Return the first error of a group, whose own line would be only that of a nursery."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _text_of(error: BaseException) -> str | None:
    with suppress(Exception):  # `__str__` is code of the program
        return sendable(str(error))
    return None
