"""The rule of a `Holder` for a call that deletes its key, and then tries too late to bring the state back.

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
from .handler_steps import SteppedCall

if TYPE_CHECKING:
    from .epochs import Ending

TOO_LATE: Final = "the key got a new state after the handler had deleted it: read own.state anew after each await"


class RevivalGuard:
    """Finds out whether a deleter has lost a change. The deleter's `Holder` reports the events."""

    _next_state_exists = False
    _has_assigned = False
    _has_late_checkpoint = False
    """Whether the deleter has made a checkpoint although the next state existed. It then stays true."""

    def __init__(self, deleted: Baseline) -> None:
        """``deleted`` has the contents of the object after the deletion."""
        self._deleted = deleted

    def note_step(self, *, next_state_exists: bool) -> None:
        """Record what the deleter finds when it goes on after a wait."""
        self._next_state_exists = next_state_exists

    def note_assignment(self) -> None:
        """Record that the deleter assigns another object to ``own.state``."""
        if not self._next_state_exists:  # otherwise the assignment reaches the live state, and is not lost
            self._has_assigned = True

    def note_checkpoint(self) -> bool:
        """Record that the deleter makes a checkpoint; return whether that is too late for a revival."""
        if self._next_state_exists:
            self._has_late_checkpoint = True
        return self._next_state_exists

    @property
    def ends_with_read(self) -> bool:
        """Whether a read of ``own.state`` shows the deleter the next state in time, so that it expects no revival."""
        return self._next_state_exists and not self._has_late_checkpoint

    def find_lost_change(self) -> bool:
        """Return whether the deleter has made a change that its late checkpoint only seems to store."""
        if not self._has_late_checkpoint:
            return False
        return self._has_assigned or self._deleted.find_change(puts_back=False)


class RevivalRule(SteppedCall):
    """Gives a deleter its `RevivalGuard`."""

    _revival_guard: RevivalGuard | None = None
    """Set while the call goes on after its own deletion, and has not read the next state."""

    def _guard_revival(self, ending: Ending) -> None:
        """Make or update the `RevivalGuard` of a call that goes on after it has deleted the key."""
        kept = self.kept
        next_state_exists = self.epoch is not kept.epoch
        calls_may_overlap = not kept.owned.one_at_a_time or kept.feed is not None
        if next_state_exists or calls_may_overlap:  # a deleter that is alone needs no guard, which costs an encoding
            if self._revival_guard is None:
                self._revival_guard = RevivalGuard(Baseline(ending.state, kept.owned.dump))
            self._revival_guard.note_step(next_state_exists=next_state_exists)

    def _expect_no_revival_after_read(self) -> None:
        """Record a read of ``own.state``. A deleter that sees the next state in time needs no guard any more."""
        if self._revival_guard and self._revival_guard.ends_with_read:
            self._revival_guard = None

    def check_revival(self) -> None:
        """Raise as `check` before a checkpoint that comes too late to bring back the state that this call deleted."""
        if self._revival_guard:
            is_too_late = self._revival_guard.note_checkpoint()
            if is_too_late:
                self.check()
