"""The undo log of one key: it takes back the writes of calls with ``once=True`` whose commit was refused.

A commit that raises `Overloaded` promises its callers that their calls had no effect. But their handlers have changed
the working state already, and with group commit, later calls have built on these changes:

    call 1   a -> b   its commit is in flight ------> refused: no replica has capacity
    call 2   b -> c   waits for the next commit       is refused as well, because c contains the change of call 1
    call 3   c -> ?   its handler still runs          is refused when it ends; the state goes back to a

The log covers consecutive writes, each of which began with the state that the one before it left. Undoing all of them
leaves the state before the first. So the log holds two states, however many writes wait.

A write of any other handler cannot be undone: that handler may have acted on the state. Then the refused writes stay
pending together with their answers, and a repeated call gets its answer when a later commit has succeeded.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, TypeAlias, cast

from .kept_state import Undo

if TYPE_CHECKING:
    from swimring.errors import Overloaded
    from swimring.identity import CallId
    from swimring.state import Reminders, StateCopy

    from .kept_state import KeptState

Snapshot: TypeAlias = "tuple[bytes, Reminders]"
"""An encoded state with its reminders."""


class UndoLog(Undo):
    """Consecutive writes of calls with ``once=True`` that are not committed yet."""

    __slots__ = ("after", "before", "calls", "first", "last")

    def __init__(self, first: int, before: Snapshot) -> None:
        self.first = self.last = first
        """The sequence numbers of the first and the last write."""
        self.before = self.after = before
        """The state before the first write, and that after the last."""
        self.calls: list[tuple[int, CallId]] = []
        """The sequence number of each write that has stored an answer, with its call."""

    def after_commit(self, sequence: int, copy: StateCopy) -> UndoLog | None:
        """Drop the writes up to ``sequence``, which ``copy`` has committed; return None if no write is left."""
        if self.last <= sequence:
            return None
        if self.first <= sequence:
            self.first, self.before = sequence + 1, (copy.state, copy.reminders)
            self.calls = [one for one in self.calls if one[0] > sequence]
        return self

    def undo(self, key: KeptState, refused: int, refusal: Overloaded) -> bool:
        """Undo all writes, if the commit up to the write ``refused`` had any of them; return whether that was done."""
        if self.first > refused:
            return False  # they began behind the refused commit, and get a commit of their own
        key.undo_log = None
        records = key.lease.records  # edits that are in a write stay, and so does their state
        if self._is_built_on(key) or (records is not None and records.log.last is not records.log.kept):
            return False
        # The old state is written again, because a replica with capacity may have stored the refused one.
        key.pending_state, key.reminders = self.before
        key.has_pending_deletion = False
        for _, call in self.calls:
            key.discard_answer(call)
        if key.open_change is None:
            key.restore(self.before[0])
        else:  # a handler is using the state: it is refused, and restores the state, when it ends
            key.open_change.before, key.open_change.refusal = self.before[0], refusal
        return True

    def _is_built_on(self, key: KeptState) -> bool:
        """Return whether a handler without ``once=True`` has made a change after the last write of the log."""
        raw, reminders = self.after
        if self.last != key.last_begun or reminders is not key.reminders:
            return True  # that handler has begun a write, or a reminder has begun or ended
        # It may have changed the working state without a write. A deletion leaves no state to compare with.
        return bool(raw) and raw != _without_open_change(key)


def begin_undoable_write(
    key: KeptState, call: CallId | None, answer: bytes, before: bytes, after: Snapshot, *, is_unchanged: bool
) -> None:
    """Begin the write of a call that changes the state ``before`` to ``after``, and store its ``answer`` with it."""
    log, start = cast("UndoLog | None", key.undo_log), (before, key.reminders)
    # If another handler has written or changed the state since the last write of the log, undoing that write would take
    # the handler's change back as well. So a new log begins, and the earlier writes stay.
    is_consecutive = log is not None and log.last == key.last_begun and log.after == start
    raw, key.reminders = after
    key.begin_write(raw)
    if log is None or not is_consecutive:
        log = key.undo_log = UndoLog(key.last_begun, start)
    log.last, log.after, key.has_pending_deletion = key.last_begun, after, not raw
    if call is not None:
        log.calls.append((key.last_begun, call))
        key.add_answer(call, answer, is_unchanged=is_unchanged)


def _without_open_change(key: KeptState) -> bytes | None:
    """Return the working state without the change that a handler is making; None if it cannot be encoded."""
    if key.open_change is not None:
        return key.open_change.before
    with suppress(Exception):
        return key.encoded()
    return None
