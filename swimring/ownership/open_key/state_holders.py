"""A `Holder` follows one running call, and fails it if the call changes an object that is no longer its key's state.

That can happen when calls overlap in one key, and a handler keeps the state in a variable while it waits:

    deposit                        close
    account = own.state
    waits                          deletes the key, and pays out its 10
    account.cents += 100

No write may store this account, which would bring the 10 back. So ``deposit`` must not report success.

Invariant: **a change reaches the live state, or its call fails** with `OwnershipLost`.

The life of a holder, with the example:

1. `run_in_steps` runs the handler. A *step* is the handler's code between two waits, during which no other call runs.
2. The handler reads ``own.state``. `hold` notes the key's *epoch*, which is the life of one state.
3. While the handler waits, a deletion ends that epoch, as does an undo that has to replace the object. The epoch gets
   an `Ending`, with the *ended object* and its bytes: the account at 10. Only the *deleter*, the call that has deleted
   the object, may still change it.
4. Python does not report changes of an object, so `_compare` encodes it again after the next step. It finds 110, puts
   the 10 back, and marks the call as failed.
5. `check` runs before each write and before the answer, and raises for a failed call.
6. `release` ends the holder, when the handler and the streams of its reply have ended.

Most calls need only 1, 2 and 6: no ended object exists until a deletion or an undo sets the key's `is_disturbed`.

A call is in one of four situations, by `Holder.epoch`. `shared_state.py` has the same table for the key.

    its epoch                 the call has             if it changes that object
    None                      not used the state       -
    the key's, no ending      the live state           the change counts
    the key's, with ending    the deleted state        it fails, unless it is the deleter
    another, with ending      an outdated object       the same. Its next use of ``own.state`` takes the key's epoch

Further terms:

    transaction   a handler with ``once=True``. Its change is undone if it raises, in place if possible: `memento.py`
    follower      a handler that reads ``own.changes()``. It overlaps with later calls, even if they run one at a time
    rider         a follower that has changed the state during a transaction. An undo erases that too, and fails it
    edit          a change of the records that are stored beside the state. Starting a workflow is treated alike
"""

from __future__ import annotations

import types
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast

from swimring.errors import OwnershipLost
from swimring.service import Reply

from .epochs import DELETED, UNDONE, Baseline, Ending, StateUser, current_holder
from .revival import TOO_LATE, RevivalGuard

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator

    from .kept_state import KeptState

T = TypeVar("T")

MAX_ENDED: Final = 64
"""Ended objects that one call keeps beside the last one. With more, it can send items, but neither write nor answer."""

_TOO_MANY: Final = f"the handler has read more than {MAX_ENDED} states that were deleted or replaced while it ran"


@dataclass
class _Streams:
    """The streams of a reply. They never begin if its caller has left."""

    to_come: int
    running: int = 0


class Holder(StateUser):
    """The record of what one call has read: one run of a handler, together with the streams of its reply."""

    # The fields have defaults in the class, because nearly all calls keep them, and assigning them would cost time.

    # The call:
    kept: KeptState
    """The state of the call's key. None after `release`."""
    is_transaction = False
    _streams: _Streams | None = None
    """Set when the handler returns a reply with streams."""
    _failure = ""
    """Why the call may store nothing more; empty while it may. Only `fail` sets it, and for good."""

    # What the call has read, beside its `epoch`:
    _earlier: tuple[Ending, ...] = ()
    """The endings of the epochs that the call has held before. It may still have their objects in variables."""
    _save_point: object = ()
    """The `KeptState.save_point` when the call has last run. `hold` and `_begin_step` renew it."""
    _edits_based_on: Ending | None = None
    """Set by `note_edit` if the last state that the handler has read is an ended one. The next read resets it."""

    # The current step, and what `_end_step` has to do for it:
    _in_step = True
    """False while the handler waits. Only a task or thread that it has started can use the state then."""
    _watched: tuple[Ending, ...] = ()
    """The ended objects to compare. `_watch` adds one; `_begin_step` chooses anew."""
    _review_edits: Callable[[], None] | None = None
    """Takes the step's edits back if the call has failed. `note_edit` sets it."""
    _state_to_restore: Baseline | None = None
    """The live state before the step, if the call had failed by then. `_begin_step` sets it."""
    _fingerprint_at_read: tuple[bytes, int] | None = None
    """The key as the step has first read it, if another call's transaction was running. `hold` sets it."""

    # Only for a reminder:
    _ends_with_key = False
    _expected_times_deleted = 0
    """The key's `times_deleted`, for as long as no other call deletes it."""

    # Only for a deleter:
    _revival_guard: RevivalGuard | None = None
    """Notices if the call tries too late to bring the deleted state back: see `revival.py`."""

    def __init__(self, kept: KeptState) -> None:
        self.kept = kept

    def end_with_key(self) -> Self:
        """Let the call fail once another call deletes the key. That is for a reminder, which a deletion removes."""
        self._ends_with_key = True
        self._expected_times_deleted = self.kept.times_deleted
        return self

    @property
    def survives_deletion(self) -> bool:
        """Whether the call may go on from a deleted state to the next. A transaction runs again; a reminder ends."""
        return not (self.is_transaction or self._ends_with_key)

    @property
    def is_running(self) -> bool:
        """Whether the handler or one of its streams is running."""
        return bool(self.kept) and (self._streams is None or self._streams.running > 0)

    # ---------------------------------------------------------------------------------------------- running the handler

    @types.coroutine
    def run_in_steps(self, running: Awaitable[T]) -> Generator[Any, Any, T]:
        """Await the handler. If it has lost a change, raise `OwnershipLost` in place of its result or its error.

        The loop does what ``await running`` does: it passes each *trap*, the handler's request to wait, on to Trio, and
        Trio's answer back. It is written out so that each step is enclosed by `_begin_step` and `_end_step`.
        """
        current_holder.set(self)
        steps = running.__await__()
        try:
            trap = next(steps)
            while True:
                self._suspend()
                try:
                    sent = yield trap
                    resume = steps.send
                except BaseException as error:  # noqa: BLE001 - the handler gets it from its await
                    resume = steps.throw
                    sent = error
                self._begin_step()
                trap = resume(sent)
        except StopIteration as ended:
            value: T = ended.value
            if self._streams or self.kept.is_disturbed or isinstance(value, Reply):
                return cast("T", self._finish(value, is_answer=True))
            self.release()  # the fast path: there is nothing to check, and no stream follows
            return value
        except BaseException as error:
            self._finish(is_answer=isinstance(error, Exception))  # an error is an answer; a cancellation is none
            raise

    async def run_stream(self, fill: Callable[[], Awaitable[T]]) -> T:
        """Run a stream of the reply, which may use the objects that its handler has read; raises as `check`."""
        assert self._streams is not None
        filling = fill()
        self._streams.to_come -= 1
        self._streams.running += 1
        self._begin_step()
        return await self.run_in_steps(filling)

    def _finish(self, result: object = None, *, is_answer: bool) -> object:
        """End the handler or a stream, and return its result. If the caller gets an answer, `check` comes first."""
        if self._streams:
            self._streams.running -= 1
        try:
            if is_answer:
                self.check()
            if isinstance(result, Reply) and result.sources and not self._streams:
                self._streams = _Streams(len(result.sources))
                return HoldingReply(result, self)  # the holder lives on, until the last of these streams has ended
            return result
        finally:
            self._end_step()
            has_streams_left = self._streams and (self._streams.running or self._streams.to_come)
            if not has_streams_left:
                self.release()

    def release(self) -> None:
        """End the call, and stop holding its epoch."""
        if self.epoch is self.kept.epoch:
            self.kept.leave_epoch()
        # A task that the handler has started elsewhere still refers to this holder, and must not keep the key in
        # memory through it. So each field goes back to the default of its class.
        self.__dict__.clear()

    # ---------------------------------------------------------------------------------- recording what the handler does

    def hold(self, *, reads: bool = True) -> None:
        """Record that the handler uses the key's current state; raises as `check` if the call has failed.

        ``reads`` is False for an edit, which does not show the state object to the handler.
        """
        kept = self.kept
        if kept.is_disturbed:
            self._catch_up()
            if reads:  # from here on, the handler acts on the current state
                self._edits_based_on = None
                if self._revival_guard and self._revival_guard.ends_with_read:
                    self._revival_guard = None
        if self.epoch is None:
            self.epoch = kept.enter_epoch()
        self._save_point = kept.save_point
        if kept.transaction is None or self.is_transaction:
            return
        # Another call's transaction is running. This call becomes its rider if the step leaves a change.
        if self._in_step and self._fingerprint_at_read is None and self._state_to_restore is None:
            self._fingerprint_at_read = kept.fingerprint()

    def _catch_up(self) -> None:
        """Leave the call's epoch if the key has a later one, and watch the ended objects that this step can reach."""
        kept = self.kept
        self._notice_losses()
        if self._failure and kept.log.is_usable:
            self.check()  # a failed call must not get the live state: it could pay out a balance, and not record that
        if self.epoch is not None and self.epoch is not kept.epoch:
            ending = self.epoch.ending
            assert ending is not None
            self._watch(ending)
            if ending.state is not None and ending.deleter is not self:  # None stands for an immutable object
                self._earlier = (*self._earlier[:MAX_ENDED], ending)
            self.epoch = None
        self._watch(kept.epoch.ending)  # while the key is deleted, ``own.state`` is an ended object too

    def note_edit(self) -> None:
        """Record that the handler is about to make an edit.

        Suppose that a handler with a deleted account starts a payout workflow, and then sets the balance to 0. The
        second action fails the call, but the first has reached the live key, and would pay the balance a second time.
        So edits that are based on an ended object stay only if the call has not failed by the end of the step.
        """
        if self._edits_based_on is None and self.epoch is not None:
            self._edits_based_on = self.epoch.ending
        if self._edits_based_on is not None and self._in_step and self._review_edits is None:
            state, position = self.kept.fingerprint()
            starts = len(self.kept.log.starts)
            self._review_edits = partial(self._undo_edits_if_failed, self._edits_based_on, state, position, starts)

    def _undo_edits_if_failed(self, based_on: Ending, state: bytes, position: int, starts: int) -> None:
        """Take back the step's edits if the call has failed. The last three arguments are from before these edits."""
        self._notice_losses()
        self._compare(based_on)
        # If the step has changed the live state too, that change stays, and so must the edits that belong to it.
        if self._failure and self.kept.try_encoded() == state:
            self.kept.undo_edits(position)
            self.kept.log.drop_starts(keep=starts)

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
            self._compare(last)
            if self.is_transaction and last.deleter is None:
                # An undo has replaced the object, and the transaction's answer may rest on what was undone.
                self.fail(UNDONE)
        if not is_item:
            for ending in self._earlier:
                self._compare(ending)
            if len(self._earlier) > MAX_ENDED:  # `_catch_up` may have dropped objects, which cannot be compared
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

    def check_revival(self) -> None:
        """Raise as `check` before a checkpoint that comes too late to bring back the state that this call deleted."""
        if self._revival_guard:
            is_too_late = self._revival_guard.note_checkpoint()
            if is_too_late:
                self.check()

    # -------------------------------------------------------------------------------------------- finding a lost change

    def fail(self, reason: str) -> None:
        """Mark the call as failed. The handler runs on, but its next write or its answer raises: see `check`."""
        self._failure = self._failure or reason

    def _compare(self, ending: Ending) -> None:
        """Fail the call if it has changed the ended object, or may have.

        A watched object was compared earlier in this step, so a change is this call's. `Ending.find_change` puts it
        back, unless this call is the deleter. The author of any other change is unknown: the ending then `blames_all`
        calls that have read the object.
        """
        author = self if self._in_step and ending in self._watched else None
        has_changed = ending.find_change(by=author)
        if (has_changed or ending.blames_all) and ending.deleter is not self:
            self.fail(ending.reason)

    def _notice_losses(self) -> None:
        """Fail the call in the three cases that `_compare` cannot find."""
        # The call is a reminder, and another call has deleted its key.
        if self._ends_with_key and self._expected_times_deleted != self.kept.times_deleted:
            self.fail(DELETED)
        # The call is a deleter, and has changed an object that it cannot bring back any more.
        if self._revival_guard and self._revival_guard.find_lost_change():
            self.fail(TOO_LATE)
        # The state could not be stored, so the key has dropped all changes since the save point ``unsaved``. This
        # call has run since then, so one of these changes may be its own.
        if self.epoch is not None and self.epoch.ending is not None and self.epoch.ending.unsaved == self._save_point:
            self.fail(UNDONE)

    # ------------------------------------------------------------------------------------------------- around each step

    def _begin_step(self) -> None:
        """Notice what other calls have done while the handler waited, and choose what `_end_step` has to check."""
        self._in_step = True
        if self.epoch is None:
            return
        kept = self.kept
        if self.epoch is kept.epoch:
            self._save_point = kept.save_point
        if not kept.is_disturbed:
            return
        ending = self.epoch.ending
        if ending and ending.deleter is self:
            self._guard_revival(ending)
        self._notice_losses()
        watched_before = self._watched
        self._watched = ()
        for earlier in watched_before:
            self._watch(earlier)
        if ending:
            self._watch(ending)
        elif self._failure:
            # A failed rider, for example, still has the live object. The next write of any call would store what it
            # changes there, so `_end_step` puts that back.
            self._state_to_restore = Baseline(kept.state_object, kept.owned.dump)

    def _guard_revival(self, ending: Ending) -> None:
        """Make or update the `RevivalGuard` of a call that goes on after it has deleted the key."""
        kept = self.kept
        next_state_exists = self.epoch is not kept.epoch
        calls_may_overlap = not kept.owned.one_at_a_time or kept.feed is not None
        if next_state_exists or calls_may_overlap:  # a deleter that is alone needs no guard, which costs an encoding
            if self._revival_guard is None:
                self._revival_guard = RevivalGuard(Baseline(ending.state, kept.owned.dump))
            self._revival_guard.note_step(next_state_exists=next_state_exists)

    def _watch(self, ending: Ending | None) -> None:
        """Compare an ended object now and at the end of this step, if that is necessary or cheap.

        It is necessary while the deleter or ``own.state`` could show a change, which must be put back before then.
        Otherwise `check` finds the change in time, and watching only identifies its author, so that the other holders
        need not fail. That is too costly in a key with followers (a ``feed``), which run a step for each write.
        """
        if ending is None or ending in self._watched:
            return
        is_necessary = ending.deleter_runs or ending is self.kept.epoch.ending
        is_cheap = self.kept.feed is None and self.epoch is not None and ending is self.epoch.ending
        if is_necessary or is_cheap:
            ending.find_change(by=None)  # a change from before this step is not this step's
            if ending.deleter is not self:
                ending.protect(self.kept.owned.dump)
            self._watched = (*self._watched[-MAX_ENDED:], ending)

    def _end_step(self) -> None:
        """Check what the step has changed, before any other call can see it."""
        if self.epoch is not None and self.kept.is_disturbed:
            for ending in self._watched:
                self._compare(ending)
            if self._review_edits is not None:
                self._review_edits()
                self._review_edits = None
            if self._state_to_restore is not None:
                self._state_to_restore.find_change(puts_back=True)
                self._state_to_restore = None
        if self._fingerprint_at_read is not None:
            self._become_rider_if_changed()
            self._fingerprint_at_read = None
        self._in_step = False
        self.kept.note_wait()

    _suspend = _end_step
    """Ends a step after which the handler waits. It has its own name so that `TransactionHolder` can add to it."""

    def _become_rider_if_changed(self) -> None:
        """Let an undo of the running transaction fail this call, if this step has changed the state or its records."""
        transaction = self.kept.transaction
        if transaction is not None and self.kept.fingerprint() != self._fingerprint_at_read:
            transaction.add_rider(self)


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


class HoldingReply(Reply[Any]):
    """A reply with the holder of its handler, for its streams, which begin later."""

    __slots__ = ("holder",)

    def __init__(self, reply: Reply[Any], holder: Holder) -> None:
        super().__init__(reply.value, reply.sources)
        self.holder = holder
