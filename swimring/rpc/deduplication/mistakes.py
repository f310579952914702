"""Warns of two mistakes in a handler, a workflow's step or a reminder that runs again after a failure.

*Changed arguments*: each attempt passes the time or a random value, so its call has a new id, and counts again.

An *undone call*: a failed attempt has taken back its own call, whose effect the next attempt then lacks.

    attempt 1   take       the stock has one item less
                put back   in ``except``, because the carrier is down
    attempt 2   take       is a repetition, and gets the first answer: the order ends with no item taken

This file only logs. It neither runs ``take`` again nor stops the work, because it cannot know that the second call was
an undoing: a call in ``except`` may just as well record the failure in that key.

A failed step or reminder stores a *note* about each of its calls, with two checksums for these warnings. The *target*
stands for the called handler and key, and `key_checksum` for the service and key alone. So ``take`` and ``put back``
have different targets, but the same key.
"""

from __future__ import annotations

import logging
import sys
import zlib
from typing import TYPE_CHECKING

from swimring.codec import encode

if TYPE_CHECKING:
    from swimring.calls import OutgoingCall
    from swimring.state import CallNotes

_log = logging.getLogger("swimring.ownership")


class RepetitionWarnings:
    """Compares the calls of an attempt with the notes of the earlier ones.

    It reports only when the attempt ends, since an attempt may make a new call first, and repeat an earlier one later.
    """

    def __init__(self, notes: CallNotes) -> None:
        self._notes = notes
        self._new_calls: dict[int, OutgoingCall] = {}
        """By `target_of`, the calls without a note that may replace an earlier one."""
        self._replayed: dict[int, OutgoingCall] = {}
        """By `key_checksum`, the calls that were answered from the notes."""

    def add_new_call(self, call: OutgoingCall) -> None:
        """Remember a call that no earlier attempt has noted, if it may be an earlier call with other arguments."""
        target = target_of(call)
        # True if an earlier attempt has made a call to this target that may count, and this one has not repeated it.
        if self._notes.lacks_repetition(target):
            self._new_calls[target] = call

    def add_replayed_call(self, call: OutgoingCall) -> None:
        """Remember a call that was not sent, because its note has the answer from an earlier attempt."""
        self._replayed[key_checksum(call)] = call

    def report_changed_arguments(self) -> None:
        """Log *changed arguments*: the attempt has called a handler and key anew, and not repeated its earlier call."""
        for target, call in self._new_calls.items():
            if self._notes.lacks_repetition(target):
                _log.warning(
                    "%s:%s of key %r may count twice: an earlier attempt has called it with other arguments. If they "
                    "contain the time or a random value, use run.call, or derive it from step.id or reminder.call_id",
                    *(call.ns, call.cmd, call.key),
                    extra={"event": "once.changed", "swimring_handler": f"{call.ns} {call.cmd}"},
                )

    def report_left_out_calls(self) -> None:
        """Log an undone call if a successful attempt has repeated some of the earlier calls to a key, but not all.

        In the example it has repeated ``take``, but not ``put back``. A call that only failed attempts make is probably
        an undoing.
        """
        for checksum, call in self._replayed.items():
            if self._notes.has_left_out(checksum):
                _log_undone_call(call)


class ChangedKeys:
    """Finds an undone call within one run: a second change of a key, made while an error is handled."""

    def __init__(self) -> None:
        self._first_changes: dict[tuple[str, object], int] = {}
        """By service and key, the `id` of the exception that was being handled at the first change, or of None."""
        self._undoing: OutgoingCall | None = None

    def add(self, call: OutgoingCall) -> None:
        """Note a call that has changed its key. Call this in the task that has made it."""
        handled = sys.exception()
        handled_at_first = self._first_changes.setdefault((call.ns, call.key), id(handled))
        # If the first change was made in the same ``except`` block, both belong to the handling of the error.
        if handled is not None and id(handled) != handled_at_first:
            self._undoing = call

    def report_undoing(self) -> None:
        """Log once if a key was changed again in ``except`` or ``finally``."""
        if self._undoing is not None:
            _log_undone_call(self._undoing)
            self._undoing = None


def _log_undone_call(call: OutgoingCall) -> None:
    _log.warning(
        "a failed attempt has changed key %r of %s twice. If the second call undoes the first, later attempts lack its "
        "effect, because they only get its saved answer. Undo in a step or a reminder of its own",
        *(call.key, call.ns),
        extra={"event": "once.undone", "swimring_handler": f"{call.ns} {call.cmd}"},
    )


def target_of(call: OutgoingCall) -> int:
    """Return `Note.target`, the checksum of a call's handler and key."""
    return zlib.crc32(encode([call.ns, call.cmd, call.key]))


def key_checksum(call: OutgoingCall) -> int:
    """Return `Note.key_checksum`, the checksum of a call's service and key."""
    return zlib.crc32(encode([call.ns, call.key]))
