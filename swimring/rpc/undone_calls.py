"""Warns of an attempt that may have taken back its own call. The next attempt then lacks the effect of that call.

For example:

    attempt 1   take       the stock has one item less
                put back   in ``except``, because the carrier is down
    attempt 2   take       is a repetition, and gets the first answer: the order ends with no item taken

The call is never made again, and the work goes on: the second call may just as well have noted the failure.
"""

from __future__ import annotations

import logging
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swimring.calls import OutgoingCall

_log = logging.getLogger("swimring.ownership")


class ChangedKeys:
    """The keys that the calls of one attempt have changed."""

    def __init__(self) -> None:
        self._first_changes: dict[tuple[str, object], int] = {}
        """By service and key, the `id` of the exception that was being handled at the first change, or of None."""
        self._undoing: OutgoingCall | None = None

    def add(self, call: OutgoingCall) -> None:
        """Note a call that has changed its key. Call this in the task that has made it."""
        handled = sys.exception()
        handled_at_first = self._first_changes.setdefault((call.ns, call.key), id(handled))
        if handled is not None and id(handled) != handled_at_first:
            self._undoing = call

    def report_undoing(self) -> None:
        """Log once if a key was changed again in ``except`` or ``finally``."""
        if self._undoing is not None:
            report_undone(self._undoing)
            self._undoing = None


def report_undone(call: OutgoingCall) -> None:
    """Log the key of ``call``, which a failed attempt has changed twice."""
    _log.warning(
        "a failed attempt has changed key %r of %s twice. If the second call undoes the first, later attempts lack its "
        "effect, because they only get its saved answer. Undo in a step or a reminder of its own",
        *(call.key, call.ns),
        extra={"event": "once.undone", "swimring_handler": f"{call.ns} {call.cmd}"},
    )
