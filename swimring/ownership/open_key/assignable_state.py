"""Gives a key another state object: its first one, or one that a handler assigns.

For a live key, ``own.state = state`` only replaces the working state. For a deleted key, it depends on who assigns:

    a call other than the deleter               creates the key anew
    the deleter, with ``auto_create=False``     creates the key anew, since only an assignment creates such a key
    the deleter otherwise                       the key stays deleted, unless a checkpoint follows
    code outside of a handler                   the key stays deleted, unless a checkpoint follows

A key is deleted while its epoch has an ending: see `epochs.py`. It leaves that situation in one of two ways. If the new
state is the deleted object itself, `_revoke_deletion` lets the epoch go on. Otherwise a new epoch begins, as `UNREAD`.
"""

from __future__ import annotations

from typing import Any

from .checked_state import CheckedState
from .epochs import UNREAD, Ending


class AssignableState(CheckedState):
    """A working state that can be replaced, also after its deletion."""

    __slots__ = ()

    def begin_with(self, state: Any) -> None:
        """Give a new or deleted key its first state. Handlers that go on after a deletion see it, too.

        Raises:
            LocalProtocolError: it does not fit its type.
        """
        raw = self.owned.dump(state)
        if (ending := self.epoch.ending) is not None:
            if state is not None and state is ending.state:  # ``initial`` returns the same object each time
                self._revoke_deletion()
            else:
                self.epoch = UNREAD
        self.log.begin_with(raw)
        self._state = state
        self._unknown_fields = ()
        self.undo_edits()  # the deleter may have edited records after its deletion; they are no part of the new state

    def set_state(self, state: Any) -> None:
        """Replace the working state, for ``own.state = state``: see the table at the top."""
        holder = self.holder
        if holder and self.is_disturbed:
            holder.check_assignment(state)
        if (ending := self.epoch.ending) is not None:
            is_deleter = holder is ending.deleter
            is_auto_created = self.owned.form.missing is None
            if holder and not (is_deleter and is_auto_created):
                self._recreate_key(state, ending, by_deleter=is_deleter)
            elif state is not self._state:
                self._swap_deleted_object(state, ending.deleter)
        if holder:
            holder.hold()
        self._state = state

    def _recreate_key(self, state: Any, ending: Ending, *, by_deleter: bool) -> None:
        """Make ``state`` the next state of a deleted key."""
        raw = self.encode_for_write(self.log.reminders, self.owned.dump(state))
        if not by_deleter:
            self.undo_edits()  # what the deleter has edited since its deletion is no part of another call's state
        self.log.write(raw)  # without a write, the next call would find no state, and begin with the initial one
        self._unknown_fields = ()
        if by_deleter and state is ending.state:  # the deleted object itself is live again, for all of its holders
            self._revoke_deletion()
        else:
            self.epoch = UNREAD
