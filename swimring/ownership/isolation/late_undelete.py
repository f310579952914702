"""Finds out whether a call has lost a change, because it has tried too late to take back its deletion of a key.

The deleter may undelete the old state by a checkpoint, until the key has a new one:

    the deleter                 another call
    account = own.state
    await own.delete()
                                gives the key a new state
    account.cents = 5
    await own.checkpoint()      means to bring ``account`` back, but stores the new state, without the 5

It takes both the change and the late checkpoint, in either order. A change alone was never meant to be stored, and a
checkpoint alone loses nothing: it may only be setting a reminder.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .stale_objects import Snapshot


class LateUndelete:
    """The two halves of that conflict, for one deletion."""

    def __init__(self, deleted_object: Snapshot) -> None:
        self._deleted_object = deleted_object
        self.is_too_late = False
        """Whether the key had a new state when the deleter went on after its last wait."""
        self._was_replaced = False
        """Whether the deleter has assigned another object in place of the deleted one, which counts as a change."""
        self._has_late_checkpoint = False
        self.has_lost_change = False
        """The result of `compare`."""

    @property
    def is_cleared_by_read(self) -> bool:
        """Whether a read of ``own.state`` shows the deleter the new state before it has tried to undelete the old."""
        return self.is_too_late and not self._has_late_checkpoint

    def begin_step(self, *, key_has_new_state: bool) -> None:
        """Note what the deleter finds after a wait."""
        self.is_too_late = key_has_new_state

    def note_assignment(self) -> None:
        """Note that the deleter assigns another object to ``own.state``."""
        if not self.is_too_late:  # else the assignment replaces the new, live state, and so is not lost
            self._was_replaced = True

    def note_late_checkpoint(self) -> None:
        """Note that the deleter makes a checkpoint although it `is_too_late`."""
        self._has_late_checkpoint = True

    def compare(self) -> None:
        """Find out whether the deleter has made a change that its checkpoint only seems to store."""
        if self._has_late_checkpoint:
            self.has_lost_change = self._was_replaced or self._deleted_object.has_changed()
