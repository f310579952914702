"""Counts the calls of a node for the table of ``swimring top`` and the dashboard, which has one row for each handler.

`Traffic` does the counting. This subclass corrects it for work that a node starts by itself. A reminder runs as a call
from the node to itself, and would count twice. And all jobs of a `Schedule` run in one reminder, but an operator wants
a row for each job.
"""

from typing import Final

import trio

from swimring.identity import Key
from swimring.node import Node
from swimring.observe import Traffic
from swimring.observe.handler_stats import SLOTS
from swimring.service import REMINDER_COMMAND, Endpoint
lazy from swimring.recipes import Schedule  # a program without recipes does not load them

JOB: Final = "job "
"""The beginning of the command in the row of a job."""
_RUN: Final = f"{REMINDER_COMMAND}run"
"""The reminder that runs a job. Its key is the name of the job."""


class TrafficRows(Traffic):
    """Statistics of the handlers of `node`, with the runs of a job under its name."""

    node: Node | None = None
    """Set when the node has opened."""
    _finished_row = _RUN
    """The row of the call that has finished last. The kind of its error is reported next, without the job's name."""

    def attach(self, node: Node) -> None:
        """Count for `node`, which has just opened."""
        self.node = node
        # `trio.current_time` looks for the clock each time, and every call reads it three times.
        self._now = trio.lowlevel.current_clock().current_time

    def handler_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:
        """Count a call that this node handled."""
        self._finished_row = (self.job_of(ns, cmd, key) or cmd) if cmd == _RUN else cmd
        super().handler_finished(ns, self._finished_row, key, outcome, seconds)

    def call_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:
        """Count a call that this node made, unless it only runs one of its own reminders."""
        if not cmd.startswith(REMINDER_COMMAND):
            super().call_finished(ns, cmd, key, outcome, seconds)

    def error_classified(self, side: str, ns: str, cmd: str, outcome: str, kind: str) -> None:
        """Count an error.

        A node is both caller and server of its reminders, so theirs count only on the server side.
        """
        if side == "server":
            super().error_classified(side, ns, self._finished_row if cmd == _RUN else cmd, outcome, kind)
        elif not cmd.startswith(REMINDER_COMMAND):
            super().error_classified(side, ns, cmd, outcome, kind)

    def error_classes(self, ns: str, cmd: str) -> dict[str, int]:
        """Return the failed calls of a row in the last minute, by the class of their error."""
        return dict(self._errors_of(ns, cmd))

    def cut_streams(self, caller: str, ns: str, cmd: str) -> int:
        """Return how many faults of a caller in the last minute were streams that a planned move has ended."""
        oldest = self._current_slot() - SLOTS
        return sum(slot.cut for slot in self._callers.get((caller, ns, cmd), ()) if slot.number > oldest)

    def is_awaited(self, ns: str, cmd: str) -> bool:
        """Return whether a caller waits for the one answer of this row. Jobs, reminders and streams last by design."""
        if cmd.startswith((REMINDER_COMMAND, JOB)):
            return False
        service = None if self.node is None else self.node.service(ns)
        if service is None:
            return True
        return all(isinstance(endpoint, Endpoint) for endpoint in service.endpoints if endpoint.cmd == cmd)

    def job_of(self, ns: str, cmd: str, key: Key | None) -> str | None:
        """Return the row of the job that a call has run; None for any other call."""
        # A refused call is counted, too, and can have any key. So check that the key is a job of this program, or a
        # stranger could create rows.
        if cmd == _RUN and (schedule := self._schedule(ns)) is not None and key in schedule._jobs:  # noqa: SLF001
            return f"{JOB}{key!s}"
        return None

    def _schedule(self, ns: str) -> Schedule | None:

        service = None if self.node is None else self.node.service(ns)
        return service if isinstance(service, Schedule) else None
