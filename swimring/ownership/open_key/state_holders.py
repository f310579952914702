"""A `Holder` follows one running call, and fails it if a change that the call has made to its key's state is lost.

Calls overlap in one key with ``one_at_a_time=False``, or after a handler has given its turn back by ``own.changes()``.
A change can then be lost if a handler keeps the state in a variable while it waits:

    deposit                        close
    account = own.state
    waits                          deletes the key, and pays out its 10
    account.cents += 100

No write may store this account, which would bring the 10 back. So ``deposit`` must not report success.

Invariant: **a change reaches the live state, or its call fails** with `OwnershipLost`. The one exception is a
call that has answered, without a checkpoint, before an undo erases its change: see `riders.py`.

Read the openings of `epochs.py` (*epoch*, *ended object*, *deleter*) and `handler_steps.py` (*step*) first.
A *transaction* is a handler with ``once=True``, whose change is undone if it raises. The example runs like this:

1. ``deposit`` reads ``own.state``. `hold` notes the key's epoch.
2. ``close`` ends that epoch. The account is now an ended object.
3. ``deposit`` goes on. `_begin_step` sees the ending, and watches the account.
4. `check` runs before each write and before the answer. It finds that the account has changed, and raises.
   Had the handler waited first, `_end_step` would have found the change, and have marked the call for `check`.

These are the ways to lose a change. Each ends in `fail`, after which every `check` raises. The file in the last column
explains the loss; this file says when each one is looked for.

    loss                                 fields                  found by                   explained in
    the call changes an ended object     _earlier, _watched      _fail_if_changed           ended_objects.py
    another call's undo erases a change  _fingerprint_at_read    _become_rider_if_changed   riders.py
    a deleter's checkpoint is too late   _revival_guard          _notice_losses             revival.py
    an invalid state is rolled back      _save_point             _notice_losses             checked_state.py
    a reminder's key is deleted          _ends_with_key          _notice_losses             reminders.py

The handler of a failed call runs on. `_end_step` takes back what it does to the live key: its changes of the state
(`_state_to_restore`), and the edits of records that it has based on an ended object (`stale_edits.py`).

Each loss needs a deletion or an undo, which sets the key's `is_disturbed`. Until then, nearly all checks are skipped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Self

from swimring.errors import OwnershipLost

from .ended_objects import MAX_ENDED, EndedObjectRule
from .epochs import DELETED, UNDONE, Baseline
from .revival import TOO_LATE, RevivalRule
from .riders import RiderRule
from .stale_edits import StaleEditRule

if TYPE_CHECKING:
    from collections.abc import Callable

_TOO_MANY: Final = f"the handler has read more than {MAX_ENDED} states that were deleted or replaced while it ran"


class Holder(EndedObjectRule, RiderRule, RevivalRule, StaleEditRule):
    """Applies the rules to one call. No rule uses another; they share only their base `SteppedCall`.

    The inherited fields that this class reads:

        kept                   the key's state; ``kept.epoch`` is the key's current epoch
        epoch                  the epoch in which this call has last used that state, or None
        _failure               why the call has failed, if it has
        _earlier               the endings of the epochs that the call has used before that one
        _watched               the endings whose objects this step could change
        _revival_guard         set while the call goes on after its own deletion
        _stale_edits           set if this step has made edits that are based on an ended object
        _fingerprint_at_read   set if this step has read the state during another call's transaction

    The inherited methods that change them:

        fail                            sets `_failure`
        _leave_outdated_epoch           if the key has a later epoch: adds the ending to `_earlier`, and clears `epoch`
        _watch_anew                     chooses `_watched` for the step that begins
        _guard_revival                  sets `_revival_guard`; `_expect_no_revival_after_read` clears it
        _note_read_during_transaction   sets `_fingerprint_at_read`; `_become_rider_if_changed` clears it
    """

    is_transaction = False
    _save_point: object = ()
    """The key's save point when this call last ran. A rollback to that point may lose the call's change."""
    _state_to_restore: Baseline | None = None
    """The live state before the step, if the call had failed by then. `_begin_step` sets it."""
    _ends_with_key = False
    """Whether the call is a reminder: see `end_with_key`."""
    _expected_times_deleted = 0
    """The key's `times_deleted`, for as long as no other call deletes it."""

    def end_with_key(self) -> Self:
        """Let the call fail once another call deletes the key. That is for a reminder, which a deletion removes."""
        self._ends_with_key = True
        self._expected_times_deleted = self.kept.times_deleted
        return self

    @property
    def survives_deletion(self) -> bool:
        """Whether the call may go on from a deleted state to the next. A transaction runs again; a reminder ends."""
        return not (self.is_transaction or self._ends_with_key)

    # ---------------------------------------------------------------------------------- recording what the handler does

    def hold(self, *, reads: bool = True) -> None:
        """Record that the handler uses the key's current state; raises as `check` if the call has failed.

        ``reads`` is False for the edit of a record, which does not show the state object to the handler.
        """
        kept = self.kept
        if kept.is_disturbed:
            self._notice_losses()  # first, because it needs the call's epoch, which is left below
            if self._failure and kept.log.is_usable:  # the log is usable while the key has a live state
                # A failed call must not get the live state: it could pay out a balance, and not record that.
                self.check()  # raises that failure
            self._leave_outdated_epoch()
            if reads:  # from here on, the handler acts on the current state
                self._base_edits_on_current_state()
                self._expect_no_revival_after_read()
        if self.epoch is None:  # the call's first use of the state, or it has just left an outdated epoch
            self.epoch = kept.enter_epoch()
        self._save_point = kept.save_point
        if kept.transaction is None or self.is_transaction:
            return
        # Another call's transaction is running, whose undo would erase what this step changes.
        if self._state_to_restore is None:  # else the change of this step is taken back anyway
            self._note_read_during_transaction()

    def note_deletion(self) -> None:
        """Record that the handler has deleted the key."""
        self._revival_guard = None  # it was for an earlier deletion; the next step makes a new one
        if self._ends_with_key:  # a reminder does not fail for its own deletion
            self._expected_times_deleted += 1

    # ------------------------------------------------------------------------------- checks before a write or an answer

    def check(self, *, is_item: bool = False) -> None:
        """Raise `OwnershipLost` if a change of the handler may be lost.

        Before an item of a stream (``is_item``), only the object that was read last is compared. Otherwise each
        deletion would make all later items cost more.
        """
        self._notice_losses()
        if self.epoch is not None and (last := self.epoch.ending) is not None:
            self._fail_if_changed(last)
            if self.is_transaction and last.is_undo:
                # An undo has replaced the object, and the transaction's answer may rest on what was undone.
                self.fail(UNDONE)
        if not is_item:
            for ending in self._earlier:
                self._fail_if_changed(ending)
            if len(self._earlier) > MAX_ENDED:  # the tuple is full, and may lack objects that the call has changed
                self.fail(_TOO_MANY)
        if self._failure:
            raise OwnershipLost(self._failure, key=self.kept.key) from None

    def check_write(self, *, overwrites: bool = False) -> None:
        """Raise as `check`, and also if a write would build on a state that another call has deleted.

        A write that ``overwrites`` is a deletion or an assignment. It does not build on the deleted state, so a call
        that `survives_deletion` may make it: two logouts that both delete one session must both succeed. Two payouts
        of one balance look the same, and need ``once=True``.
        """
        ending = self.kept.epoch.ending
        if self.is_transaction and self.epoch is not None:
            # A transaction builds on the state that it has read, even if the key has its next state by now.
            ending = self.epoch.ending
        may_go_on = overwrites and self.survives_deletion
        if ending is not None and ending.deleter is not self and not may_go_on:
            self.fail(ending.reason)
        self.check()

    def check_assignment(self, state: object) -> None:
        """Raise as `check_write`, and also if ``own.state = state`` would bring an ended object back."""
        endings = self._earlier
        if self.epoch is not None and self.epoch.ending is not None:
            endings += (self.epoch.ending,)
        for ending in endings:
            is_ended_object = state is not None and state is ending.state
            if is_ended_object and ending.deleter is not self:
                self.fail(ending.reason)
        self.check_write(overwrites=True)
        if self._revival_guard and state is not self.kept.state_object:
            self._revival_guard.note_assignment()

    def _notice_losses(self) -> None:
        """Fail the call for each of the last three losses in the table at the top."""
        # The call is a reminder, and another call has deleted its key.
        if self._ends_with_key and self._expected_times_deleted != self.kept.times_deleted:
            self.fail(DELETED)
        # The call is a deleter, and has changed an object that it cannot bring back any more.
        if self._revival_guard and self._revival_guard.find_lost_change():
            self.fail(TOO_LATE)
        # An invalid state was rolled back. The call has run since the last save point, so it may have lost a change.
        if self.epoch is not None and self.epoch.ending and self.epoch.ending.drops_changes_since(self._save_point):
            self.fail(UNDONE)

    # ------------------------------------------------------------------------------------------------- around each step

    def _begin_step(self) -> None:
        """Notice what other calls have done while the handler waited, and choose what `_end_step` has to check."""
        self._in_step = True
        if self.epoch is None:  # the call has not used the state, so it has nothing to lose
            return
        kept = self.kept
        if self.epoch is kept.epoch:  # the step may change the state through a variable, without calling `hold`
            self._save_point = kept.save_point
        if not kept.is_disturbed:
            return
        ending = self.epoch.ending  # None if the call's object is still the live state
        if ending and ending.deleter is self:
            self._guard_revival(ending)
        self._notice_losses()
        if ending or self._watched:
            self._watch_anew(ending)
        if self._failure and ending is None:
            # The call has failed, but still has the live object. The next write of any call would store what it
            # changes there, so `_end_step` puts that back.
            self._state_to_restore = Baseline(kept.state_object, kept.owned.dump)

    def _end_step(self) -> None:
        """Check what the step has changed, before any other call can see it."""
        if self.epoch is not None and self.kept.is_disturbed:
            # 1. If the step has changed an ended object, put that change back, and fail the call.
            for ending in self._watched:
                self._fail_if_changed(ending)
            # 2. Edits that are based on an ended object stay only if the call has not failed, so look for each loss.
            if self._stale_edits is not None:
                self._notice_losses()
                self._fail_if_changed(self._stale_edits.based_on)
                self._undo_edits_if_failed(self._stale_edits)
            # 3. If the call had failed before this step, put back what it has changed in the live state.
            if self._state_to_restore is not None:
                self._state_to_restore.find_change(puts_back=True)
                self._state_to_restore = None
        # 4. A change during another call's transaction shares the fate of that transaction.
        if self._fingerprint_at_read is not None:
            self._become_rider_if_changed()
        self._in_step = False
        self.kept.note_wait()

    _suspend = _end_step
    """Ends a step after which the handler waits. It has its own name so that `TransactionHolder` can add to it."""


class TransactionHolder(Holder):
    """The holder of a handler with ``once=True``."""

    is_transaction = True
    _before_wait: Callable[[], None] | None = None
    _after_wait: Callable[[], None] | None = None

    def call_around_waits(self, before: Callable[[], None], after: Callable[[], None]) -> None:
        """Call these functions around each wait, so that the transaction can tell its changes from those of others."""
        self._before_wait = before
        self._after_wait = after

    def _suspend(self) -> None:
        if self._before_wait:
            self._before_wait()
        self._end_step()

    def _begin_step(self) -> None:
        super()._begin_step()
        if self._after_wait:
            self._after_wait()
