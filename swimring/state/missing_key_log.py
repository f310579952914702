"""The writes of a key with ``auto_create=False``, whose first state is the *missing* one.

For the `WriteLog` that is a state like any other, so calls can build on it, and an undo can go back to it.

Invariant: the backend gets `NO_STATE` in its place, and a write of it stores only answers. As a deletion, it would win
against the side of a partition that has created the key:

    one side                        the other side
    creates the trip
                                    a later call with once=True finds no trip, and stores that answer
    after the partition, the trip has to exist
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from .copies import NO_STATE
from .write_log import ANSWERS, NOTHING, WriteLog

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.identity import CallId

    from .copies import StateCopy
    from .write_log import Snapshot

_MISSING: Final = b"\xf6"
"""The encoded missing state: None in CBOR."""


class MissingKeyLog(WriteLog):
    """The writes of one open key that may be missing."""

    __slots__ = ("_took_missing",)

    def _stays_missing(self, state: bytes) -> bool:
        return state == _MISSING and self.pending in (NOTHING, ANSWERS)

    def _to_store(self, state: bytes) -> bytes:
        """Return what the backend gets for ``state``. A None that an earlier program has stored stays."""
        return NO_STATE if state == _MISSING and not self.exists else state

    @property
    def state_for_reminders(self) -> bytes | None:
        """None for a missing key, whose hand-off would count as a deletion."""
        return None if self.last == _MISSING and not self.exists else super().state_for_reminders

    def write(self, state: bytes, *, is_working: bool = True) -> None:
        """See `WriteLog.write`."""
        stays_missing = self._stays_missing(state)
        super().write(state, is_working=is_working)
        if stays_missing:
            self.pending = ANSWERS

    def _join_edits(self, state: bytes) -> None:
        if state == _MISSING:  # records need a state, and starts do not
            self.reminders += self.starts
            self.starts = ()
        else:
            super()._join_edits(state)

    def write_once(self, call: CallId | None, before: bytes, after: Snapshot) -> None:
        """See `WriteLog.write_once`. A write that leaves the key missing has no undo, which would delete it."""
        state, reminders = after
        if self._stays_missing(state):
            self.set_reminders(reminders)
            self.write(state)
        else:
            super().write_once(call, before, after)

    def write_reminders(self) -> bool:
        """See `WriteLog.write_reminders`."""
        if self.last != _MISSING:
            return super().write_reminders()
        self.write_answers()
        return True

    def confirm_repetition(self, *, is_error: bool) -> bool:
        """See `WriteLog.confirm_repetition`. As an error does, the answer of a missing key leaves the state alone."""
        return super().confirm_repetition(is_error=is_error or self.last == _MISSING)

    def begin_commit(self) -> tuple[bytes, bool]:
        """See `WriteLog.begin_commit`. The undo of a first write is a deletion: a replica may have stored it."""
        state, is_write = super().begin_commit()
        self._took_missing = state == _MISSING
        return self._to_store(state), is_write

    def acknowledge(self, copy: StateCopy) -> int:
        """See `WriteLog.acknowledge`. After such an undo, the key must not look deleted to its running handlers."""
        through = super().acknowledge(replace(copy, state=_MISSING) if self._took_missing else copy)
        self.copy = copy
        return through

    def take_final(self, working: Callable[[], bytes]) -> bytes | None:
        """See `WriteLog.take_final`."""
        state = super().take_final(working)
        return None if state is None else self._to_store(state)
