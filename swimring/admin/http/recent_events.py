"""Remembers for a short time the events outside of handlers that findings need. None has a key or an error's text."""

# ruff: noqa: ARG002 - the hooks have the parameters of `Instrument`

from collections import deque
from typing import Final

import trio

from swimring._internal.commands import is_own_call
from swimring._internal.program_lines import sendable
from swimring.admin.inspection.node_reports import Event, EventRow
from swimring.instrument import Instrument
from swimring.service import REMINDER_COMMAND

MOST_SUBJECTS: Final = 50
"""Rows of one kind. A further one replaces the one whose last event is oldest."""
MOST_COUNTED: Final = 10
"""Events of one row."""


REMEMBERED_FOR: Final = dict.fromkeys(Event, 60.0) | {
    Event.LEFT: 100.0,  # clients may still call its services, but a routine event has to clear within two minutes
    Event.RETURNED: 600.0,
    Event.RING_CHANGED: 30.0,
}


class RecentEvents(Instrument):
    """Observer that keeps the times of the latest events."""

    def __init__(self) -> None:
        """Start without events."""
        self._times: dict[Event, dict[tuple[str, str, str], deque[float]]] = {kind: {} for kind in Event}
        self._doubted: set[str] = set()
        """The members that are suspect or dead."""

    def rows(self) -> list[EventRow]:
        """Return the events that are still remembered."""
        rows = []
        for kind, table in self._times.items():
            since = trio.current_time() - REMEMBERED_FOR[kind]
            for (subject, cmd, outcome), times in table.items():
                if count := sum(time > since for time in times):
                    rows.append(EventRow(kind=kind.value, subject=subject, cmd=cmd, outcome=outcome, count=count))
        return rows

    def error_classified(self, side: str, ns: str, cmd: str, outcome: str, kind: str) -> None:
        """Note a failed call of this node. It may have reached no node that could report it."""
        is_internal = is_own_call(ns, cmd) or cmd.startswith(REMINDER_COMMAND)
        if side == "client" and kind in {"fault", "unclear"} and not is_internal:
            self._note(Event.CALL_FAILED, sendable(ns), sendable(cmd), outcome)

    def member_changed(self, name: str, status: str) -> None:
        """Note a member that leaves or returns."""
        if status in {"suspect", "dead"}:
            self._doubted.add(name)
            return
        if status == "left":
            self._note(Event.LEFT, name)
        elif status == "alive" and name in self._doubted:
            self._note(Event.RETURNED, name)
        self._doubted.discard(name)

    def refusal_counted(self, port: str, kind: str) -> None:
        """Note refused bytes."""
        self._note(Event.REFUSED, kind)

    def ring_changed(self, service: str, version: str, nodes: int) -> None:
        """Note a change, after which the rings of two nodes may differ for a moment."""
        self._note(Event.RING_CHANGED, "")

    def duty_failed(self, duty: str, error: BaseException) -> None:
        """Note a crashed task."""
        self._note(Event.TASK_CRASHED, sendable(duty), outcome=type(error).__name__)

    def _dial_failed(self, member: str) -> None:
        self._note(Event.DIAL_FAILED, member)

    def _service_missed(self, service: str) -> None:
        self._note(Event.SERVICE_MISSED, sendable(service))

    def _note(self, kind: Event, subject: str, cmd: str = "", outcome: str = "") -> None:
        table = self._times[kind]
        row = subject, cmd, outcome
        table[row] = table.pop(row, deque(maxlen=MOST_COUNTED))
        table[row].append(trio.current_time())
        if len(table) > MOST_SUBJECTS:
            del table[next(iter(table))]
