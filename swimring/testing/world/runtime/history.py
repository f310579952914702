"""A record of the faults of a test cluster and of the last events of each node, in words.

The report of a failed test shows both: the faults as a list, and the events with the nodes side by side.
"""

import contextlib
import math
import textwrap
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from swimring.instrument import Instrument, Span, SpanKind

from .gaps import LACKS_TIME, open_gap_at_caller
from .run_counts import count_fault

_MAX_FAULTS: Final = 200
_MAX_EVENTS: Final = 50
_MAX_IN_PICTURE: Final = 5_000
"""Periods and attempts that are kept, from which a picture of the run can be drawn."""
_SHOWN: Final = 12
_COLUMNS: Final = 6
_PAGE_WIDTH: Final = 118
_TIME_WIDTH: Final = 12
_NARROWEST: Final = 8
_RECOVERS_WITHIN: Final = 60.0
"""Seconds after its end for which a fault may still delay work."""
current_history: Final = trio.lowlevel.RunVar["History | None"]("swimring_history")
"""The history of the simulated cluster that this event loop has opened last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Happening:
    """One event.

    Attributes:
        at: its time in virtual seconds; for real processes, in seconds since the cluster was opened.
        node: the name of the node; empty for a fault.
        text: a description in a few words.
    """

    at: float
    node: str
    text: str


@dataclass(slots=True, kw_only=True)
class Period:
    """A span of time: a life of a node (from its start to its end), a pause of a node, or a fault that lasts.

    ``kind`` is "life", "pause" or "fault".
    """

    kind: str
    node: str
    """Empty for a fault."""
    text: str
    began: float
    ended: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One attempt of a call from one node to another."""

    caller: str
    called: str
    text: str
    outcome: str
    began: float
    ended: float


class AttemptRecorder(Instrument):
    """Adds the attempts of the calls of one node to a history."""

    traced = True

    def __init__(self, history: History, node: str) -> None:
        """Record the calls of the node with this name."""
        self._history = history
        self._node = node
        self._began: dict[Span, float] = {}

    def span_started(self, span: Span) -> bool:
        """Follow calls and their attempts."""
        if span.kind is SpanKind.ATTEMPT:
            self._began[span] = trio.current_time()
        return span.kind is not SpanKind.HANDLER

    def span_ended(self, span: Span, outcome: str) -> None:
        """Record an attempt."""
        if (began := self._began.pop(span, None)) is not None:
            text = f"{span.ns} {span.cmd}, key {span.key!r:.200}"
            now = trio.current_time()
            self._history.attempts.append(
                Attempt(caller=self._node, called=span.peer, text=text, outcome=outcome, began=began, ended=now)
            )


class History:
    """The last 200 faults of a cluster and the last 50 events of each node; older ones are dropped."""

    def __init__(self, *, began: float = 0.0) -> None:
        """Begin an empty history whose time zero is ``began`` on Trio's clock."""
        self._began = began
        self._faults: deque[Happening] = deque(maxlen=_MAX_FAULTS)
        self._events: dict[str, deque[Happening]] = {}
        self.periods: deque[Period] = deque(maxlen=_MAX_IN_PICTURE)
        """The last 5,000 lives, pauses and faults that last, in the order in which they began."""
        self.attempts: deque[Attempt] = deque(maxlen=_MAX_IN_PICTURE)
        """The last 5,000 attempts of calls, if the cluster is `SimCluster.watched`."""
        self._open: dict[tuple[str, str], Period] = {}
        self._in_force = 0
        self._disturbed_at = began
        self._killed_at = -math.inf
        self.on_fault: Callable[[], object] = _ignore
        """A function that is called at each fault, and at each start and end of a node."""
        self.test_has_ended = False
        """From then on nothing counts as a fault: the end of a test kills all nodes."""

    @property
    def quiet_for(self) -> float:
        """Seconds since the last fault, start or end of a node or service; 0 while a fault is in force."""
        return 0.0 if self._in_force else trio.current_time() - self._disturbed_at

    def _has_recent_fault(self) -> bool:
        ends = [self._began + period.ended for period in self.periods if period.kind != "life"]
        return trio.current_time() < max([self._killed_at, *ends]) + _RECOVERS_WITHIN

    def stir(self) -> None:
        """Restart `quiet_for` without an entry in the history."""
        self._disturbed_at = trio.current_time()
        self.on_fault()

    @property
    def faults(self) -> tuple[Happening, ...]:
        """The faults, oldest first."""
        return tuple(self._faults)

    def events(self, node: str) -> tuple[Happening, ...]:
        """Return the last events of one node, oldest first."""
        return tuple(self._events.get(node, ()))

    def note_fault(self, text: str, kind: str = "") -> None:
        """Record a fault; with its ``kind`` if it begins here, which the summary of a sweep counts."""
        if not self.test_has_ended:
            if kind:
                count_fault(kind)
            self._faults.append(Happening(at=trio.current_time() - self._began, node="", text=text))
        self.stir()

    def note_end(self, node: str, *, silently: bool) -> None:
        """Record the kill of a process, or the loss of its machine."""
        self._killed_at = trio.current_time()
        self.note_fault(*((f"{node} machine lost", "freeze") if silently else (f"{node} killed", "crash")))

    def _note_pause(self, node: str) -> None:
        """Record that a process is stopped."""
        self.begin("pause", node, f"pause {node}")
        self.note_fault(f"pause {node}", "pause")

    def _note_resume(self, node: str) -> None:
        """Record that a stopped process goes on."""
        pause = self._open["pause", node]
        self.end(node, "pause")
        gap = open_gap_at_caller(LACKS_TIME)
        if pause.ended > pause.began:
            gap.close()
        self.note_fault(f"resume {node}")

    def note(self, node: str, text: str) -> None:
        """Record an event of ``node``."""
        events = self._events.setdefault(node, deque(maxlen=_MAX_EVENTS))
        events.append(Happening(at=trio.current_time() - self._began, node=node, text=text))

    def begin(self, kind: str, node: str, text: str) -> Period:
        """Record the begin of a period."""
        period = self._open[kind, node] = Period(
            kind=kind, node=node, text=text, began=trio.current_time() - self._began
        )
        self.periods.append(period)
        return period

    def end(self, node: str, *kinds: str) -> None:
        """Record the end of those periods of ``node`` that have one of the ``kinds``."""
        for kind in kinds:
            if period := self._open.pop((kind, node), None):
                period.ended = trio.current_time() - self._began

    @contextlib.contextmanager
    def during(self, text: str, kind: str = "") -> Iterator[None]:
        """Record the begin and the end of a fault that lasts as long as the block."""
        self._in_force += 1
        period = self.begin("fault", "", text)
        self.note_fault(text, kind)
        try:
            yield
        finally:
            self._in_force -= 1
            period.ended = trio.current_time() - self._began
            self.note_fault(f"end of: {text}")

    def schedule(self) -> list[str]:
        """Format the faults, a line each."""
        return [f"{fault.at:10.3f} s  {fault.text}" for fault in self._faults]

    def timeline(self) -> list[str]:
        """Format the last 12 events of every node in the order of their time, with a column for each node.

        Every 6 nodes get a table. Text that is wider than its column is wrapped.
        """
        names = list(self._events)
        tables = [self._table(names[first : first + _COLUMNS]) for first in range(0, len(names), _COLUMNS)]
        return [line for table in tables for line in ("", *table)][1:]

    def _table(self, names: Sequence[str]) -> list[str]:
        shown = [event for name in names for event in list(self._events[name])[-_SHOWN:]]
        shown.sort(key=lambda event: event.at)
        widest = max([len(name) for name in names] + [len(event.text) for event in shown])
        width = min(widest, max(_NARROWEST, (_PAGE_WIDTH - _TIME_WIDTH) // len(names) - 2))
        return _format_table(shown, names, width)


def _ignore() -> None:
    pass


def _format_table(shown: Sequence[Happening], names: Sequence[str], width: int) -> list[str]:
    def line(time: str, cells: Sequence[str]) -> str:
        return "  ".join([time, *(cell.ljust(width) for cell in cells)]).rstrip()

    lines = [line(" " * _TIME_WIDTH, names)]
    for event in shown:
        for number, part in enumerate(textwrap.wrap(event.text, width)):
            time, others = (f"{event.at:10.3f} s", ".") if number == 0 else (" " * _TIME_WIDTH, "")
            lines.append(line(time, [part if name == event.node else others for name in names]))
    return lines


def has_recent_fault() -> bool:
    """Return whether a fault of `current_history` is in force, or has just ended. A drain is no fault here."""
    history = current_history.get(None)
    return history is not None and history._has_recent_fault()  # noqa: SLF001 - `History` is public
