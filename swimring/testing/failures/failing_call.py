"""The first part of the report of a failed simulation: the story of one call that went wrong.

A simulation logs thousands of calls, and a reader needs the few lines that explain the failure. So `failing_call` picks
the one call or key that most surely points to it, and lists by time the events of its keys and the faults between them:

    2.310 s  > it begins
    2.400 s  -- crash n2
    2.950 s    n1 handled deposit 'ada': ok

``>`` marks the call's own events, ``--`` a fault, and a line without a mark is another call to the same key.

A load may *check* afterwards that an acknowledged call has had its effect, and the call is *lost* if not.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from swimring.errors import CallError
from swimring.testing.clusters.load import Load, Outcome, Record, records_of
from swimring.testing.histories.linearizability import NotLinearizable
from swimring.testing.world.runtime.call_log import CallEvent, CallLog
lazy from swimring.testing.world.runtime.history import History

MOST_LINES: Final = 24
_MOST_KEYS: Final = 3
_OWN = ">"
_FAULT = "--"
_OTHER = " "


@dataclass(frozen=True, slots=True, kw_only=True)
class _Failure:
    title: str
    keys: Sequence[str]
    began: float = math.inf
    ended: float = math.inf
    own: Sequence[CallEvent] = ()
    """The events of the call itself, and of its check."""


@dataclass(slots=True)
class _Line:
    at: float
    mark: str
    text: str
    count: int = 1

    def __str__(self) -> str:
        times = f" ({self.count} times)" if self.count > 1 else ""
        return f"{self.at:10.3f} s  {self.mark} {self.text}{times}"


def failing_call(
    log: CallLog, history: History, loads: Sequence[Load[Any]], errors: Sequence[BaseException]
) -> list[str]:
    """Return at most 24 lines about the first call or key that ``errors`` or a load point to; none without one."""
    failure = next(_failures(log, loads, errors), None)
    if failure is None:
        return []
    to_keys = f" to {', '.join(failure.keys):.200}" if failure.keys else ""
    title = f"{failure.title}; what happened{to_keys}:"
    lines = _fold(_lines(log, history, failure))
    if len(lines) < MOST_LINES:
        return [title, *map(str, lines)]
    # The title and the closing note take two of the lines.
    shown = _closest(lines, failure.began, MOST_LINES - 2)
    return [title, *map(str, shown), f"{'':14}({len(lines) - len(shown)} more lines are left out)"]


def _failures(log: CallLog, loads: Sequence[Load[Any]], errors: Sequence[BaseException]) -> Iterator[_Failure]:
    """Yield what may have failed the test, the surest first."""
    # The log has each key as its `repr`.
    known = {event.key for event in log.events}
    for call in (error.calls[0] for error in errors if isinstance(error, NotLinearizable) and error.calls):
        began = call.time - log.began
        keys = sorted(known & {repr(call.operation.key)})
        yield _Failure(
            title=f"{call.operation} is not linearizable", keys=keys, began=began, ended=began + call.latency
        )
    for load in loads:
        for record in sorted(load.lost_records(), key=lambda record: record.number):
            yield _of_load(log, load, record, f"was acknowledged, and its check failed (the first of {load.lost})")
    # Only keys in quotes: a number in a text is seldom a key.
    text = " ".join(f"{error.key!r} {error}" if isinstance(error, CallError) else str(error) for error in errors)
    named = [key for key in known if key.endswith(("'", '"')) and key in text]
    if named:
        yield _Failure(title="the error names a key", keys=[min(named, key=lambda key: (text.index(key), key))])
    for load in loads:
        for record in sorted(records_of(load), key=lambda record: record.number):
            if record.outcome in {Outcome.UNEXPLAINED, Outcome.UNFINISHED}:
                yield _of_load(log, load, record, f"raised {record.error!r:.200}" if record.error else "did not end")


def _of_load(log: CallLog, load: Load[Any], record: Record[Any], text: str) -> _Failure:
    """Return the failure of the call ``record`` that ``load`` has made. ``text`` says what went wrong."""
    own = [
        event
        for event in log.events
        if event.origin and event.origin.load is load and event.origin.number == record.number
    ]
    began = record.began - log.began
    keys = list(dict.fromkeys(event.key for event in own))[:_MOST_KEYS]
    return _Failure(title=f"call {record.number} {text}", keys=keys, began=began, ended=began + record.latency, own=own)


def _lines(log: CallLog, history: History, failure: _Failure) -> list[_Line]:
    """Merge the faults with the events of the keys. Retries of other calls are left out: they would drown the rest."""
    lines = [_Line(failure.began, _OWN, "it begins")] if failure.began < math.inf else []
    own = set(map(id, failure.own))
    for event in log.events:
        text = f"{event.node} {event.verb} {event.command} {event.key:.80}"
        text += f"{' after' if event.verb == 'repeats' else ':'} {event.outcome}"
        is_failed_call = event.verb == "called" and event.outcome != "ok"
        if id(event) in own:
            if event.origin and event.origin.is_check:
                text += " (the check)"
            lines.append(_Line(event.at, _OWN, text))
        elif event.key in failure.keys and (event.verb == "handled" or is_failed_call):
            lines.append(_Line(event.at, _OTHER, text))
    if failure.ended < math.inf and not failure.own:
        lines.append(_Line(failure.ended, _OWN, "it ends"))
    # A random plan logs each of its steps as a `FaultStep`, and then the single faults that this step consists of.
    lines += [
        _Line(fault.at, _FAULT, fault.text) for fault in history.faults if not fault.text.startswith("FaultStep(")
    ]
    return sorted(lines, key=lambda line: line.at)


def _fold(lines: Sequence[_Line]) -> list[_Line]:
    """Let equal events share a line, unless a fault or a new event of the failing call lies between them."""
    folded: list[_Line] = []
    recent: dict[tuple[str, str], _Line] = {}
    for line in lines:
        if first := recent.get((line.mark, line.text)):
            first.count += 1
            continue
        if line.mark != _OTHER:
            recent.clear()
        recent[line.mark, line.text] = line
        folded.append(line)
    return folded


def _closest(lines: Sequence[_Line], began: float, count: int) -> list[_Line]:
    """Choose the lines of the failing call, and then those near its begin: later ones and faults before others."""
    first = next((index for index, line in enumerate(lines) if line.at >= began), len(lines))

    def distance(index: int) -> int:
        # The lowest are shown. An earlier line counts as three times as far away, and so does another call against a
        # fault.
        steps = index - first if index >= first else 3 * (first - index)
        weight = {_OWN: 0, _FAULT: 1, _OTHER: 3}[lines[index].mark]
        return steps * weight

    nearest = sorted(range(len(lines)), key=distance)[:count]
    return [lines[index] for index in sorted(nearest)]
