"""Finds a call that deletes its key, and then tries too late to bring the state back.

A handler may go on with the object that it has deleted. Its next checkpoint is a *revival*: it makes that object the
live state again. That is impossible once another call has given the key its next state:

    the deleter                    another call
    account = own.state
    await own.delete()
                                   gives the key its next state
    account.cents = 5
    await own.checkpoint()         stores the next state, which lacks the 5

The deleter cannot see the difference, so it has to fail. It fails only if both things happen, in either order: a change
of the deleted object, and a late checkpoint. The change alone was never meant to be stored, and the checkpoint alone
loses nothing: it may only set a reminder.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from .epochs import Baseline

if TYPE_CHECKING:
    from .epochs import Ending
    from .handler_steps import SteppedCall

TOO_LATE: Final = "the key got a new state after the handler had deleted it: read own.state anew after each await"


def needs_revival_guard(deleter: SteppedCall) -> bool:
    """Return whether a revival can come too late. A deleter that is alone needs no guard, which costs an encoding."""
    kept = deleter.kept
    next_state_exists = deleter.held_epoch is not kept.epoch
    calls_may_overlap = not kept.owned.one_at_a_time or kept.feed is not None
    return next_state_exists or calls_may_overlap


class RevivalGuard:
    """Finds out whether a deleter has lost a change. The deleter's `Holder` reports the events."""

    def __init__(self, deleter: SteppedCall, deletion: Ending) -> None:
        self._deleter = deleter
        self._deleted = Baseline(deletion.state, deleter.kept.owned.dump)
        self.is_too_late = False
        """Whether the key had its next state when the deleter last went on after a wait."""
        self._has_assigned = False
        self._has_late_checkpoint = False

    def begin_step(self) -> None:
        """Record what the deleter finds when it goes on after a wait."""
        self.is_too_late = self._deleter.held_epoch is not self._deleter.kept.epoch

    def note_assignment(self) -> None:
        """Record that the deleter assigns another object to ``own.state``."""
        if not self.is_too_late:  # otherwise the assignment reaches the live state, and is not lost
            self._has_assigned = True

    def note_late_checkpoint(self) -> None:
        """Record that the deleter makes a checkpoint although it `is_too_late`."""
        self._has_late_checkpoint = True

    @property
    def ends_with_read(self) -> bool:
        """Whether a read of ``own.state`` shows the deleter the next state in time, so that it expects no revival."""
        return self.is_too_late and not self._has_late_checkpoint

    def has_lost_change(self) -> bool:
        """Return whether the deleter has made a change that its late checkpoint only seems to store."""
        if not self._has_late_checkpoint:
            return False
        return self._has_assigned or self._deleted.has_changed()
