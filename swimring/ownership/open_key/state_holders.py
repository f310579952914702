"""Calls that overlap in one key, and may hold its state in a variable while they wait.

Calls overlap if their key does not run them one at a time, or if one of them follows ``own.changes()``.

Invariant: **a change reaches the live state, or its call fails.** The danger is a variable whose object is no longer
the key's state. The undo of a failed handler avoids that by restoring objects in place: see `memento.py`. After a
deletion the key needs a new object, because the deleting call may go on with the old one. That ends an `Epoch`:

    deposit                        close
    account = own.state
    waits                          deletes the key, and pays out its 10
    account.cents += 100           no write may store this object: it would bring the 10 back

The object of an ended epoch is read-only, except for the call that has deleted it. Any other call that changes it gets
`OwnershipLost`, after which a call with ``once=True`` runs again. A call that only reads is not disturbed.

Python does not report who changes an object. So each call has a `Holder`, which compares the ended objects that the
call has read with their last bytes, before a write or an answer. While the deleting call could see a change, it also
compares around each *step*, which is the handler's code between two waits, and puts the change back.

In the example, both holders hold one epoch. The deletion gives it an `Ending`, with the bytes of the account at 10.
When ``deposit`` next waits, writes or answers, its holder finds 110, and fails the call.

The terms, for this file and for `kept_state.py`:

    holder        the record of one running call. It *holds* an epoch from its first use of ``own.state`` on
    epoch         the life of one state, until it is deleted, or replaced by one that is decoded from earlier bytes
    ending        what an epoch leaves: its object, and its *deleter*, which is None if the object was replaced
    transaction   a handler with ``once=True``. Its change is undone if it raises
    memento       shallow copies of the state's objects, by which an undo restores them without ending the epoch
    follower      a handler that has given its turn back by ``own.changes()``, and so runs beside later calls
    rider         a follower that has changed the state during a transaction. An undo erases that too, and fails it
    edit          a change of the key's records, which are stored beside its state
    revival       a deleter's checkpoint, which makes the deleted object the live state again

A key is in one of three situations, by `KeptState.epoch`:

    situation   epoch             it becomes
    unread      `UNREAD`          held, when a call uses the state; deleted, by a deletion
    held        has no ending     unread, when the last holder ends or the object is replaced; deleted, by a deletion
    deleted     has an ending     unread, when the next state exists; held, when the deletion is *revoked*, because
                                  its deleter makes a checkpoint or its commit is undone

And a call is in one of four, by `Holder.epoch`:

    its epoch                 the call has             if it changes that object
    None                      not used the state       -
    the key's, no ending      the live state           the change counts
    the key's, with ending    the deleted state        it fails, unless it is the deleter
    another, with ending      an outdated object       the same. Its next use of ``own.state`` takes the key's epoch

An epoch that a call holds is never given up without an ending. A memento and riders exist only during a transaction,
and only beside another holder. Without an ending or a failed rider nothing is compared: see `KeptState.is_disturbed`.

Read `Holder.run_in_steps`, `hold`, `check` and `_compare` first. They are the core of the example above.
"""

from __future__ import annotations

import types
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast

from swimring.errors import OwnershipLost
from swimring.service import Reply

from .epochs import DELETED, UNDONE, Baseline, Ending, StateUser, current_holder

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator

    from .kept_state import KeptState

T = TypeVar("T")

MAX_ENDED: Final = 64
"""Ended objects that one call keeps beside the last one. With more, it can send items, but neither write nor answer."""

_TOO_MANY: Final = f"the handler has read more than {MAX_ENDED} states that were deleted or replaced while it ran"
_TOO_LATE: Final = "the key got a new state after the handler had deleted it: read own.state anew after each await"


@dataclass
class _Streams:
    """The streams of a reply. They never begin if its caller has left."""

    to_come: int
    running: int = 0


@dataclass
class _OwnDeletion:
    """The state that a call has deleted, and may want to bring back: see `Holder.check_revival`."""

    baseline: Baseline
    """The contents of the object after the deletion."""
    was_assigned: bool = False
    """Whether the deleter has assigned another object to ``own.state`` since."""
    is_superseded: bool = False
    """Whether another call has made the next state."""
    expects_revival: bool = False
    """Whether the deleter has made a checkpoint although the next state existed, which is too late for a revival."""

    def find_lost_change(self) -> bool:
        """Return whether the deleter has made a change that its late checkpoint only seems to store."""
        if not self.expects_revival:
            return False
        return self.was_assigned or self.baseline.find_change(puts_back=False)


class Holder(StateUser):
    """The record of what one call has read: one run of a handler, together with the streams of its reply."""

    # Nearly all calls keep most of these values, and assigning them would cost each call time.
    kept: KeptState
    """None after the end of the call."""
    is_transaction = False
    _streams: _Streams | None = None
    """Set when the handler returns a reply with streams."""
    _deletions: int | None = None
    """For a reminder, the value of `KeptState.deletions` if no other call deletes the key; None for other calls."""
    _failure = ""
    """Why the call may store nothing more; empty while it may. Only `fail` sets it, and for good."""
    _earlier: tuple[Ending, ...] = ()
    """The endings of the epochs that the call has held before. It may still have their objects in variables."""
    _watched: tuple[Ending, ...] = ()
    """The deleted objects that are compared around each step. `_watch` adds one; `_begin_step` chooses anew."""
    _save_point: object = ()
    """The `KeptState.save_point` when the call has last run. `hold` and `_begin_step` renew it."""
    _in_step = True
    """False while the handler waits. Only a task or thread that it has started can use the state then."""
    _after_step: Callable[[], object] | None = None
    """Looks at what the current step has done to the live state. Set by `hold` or `_begin_step`, for one step."""
    _outdated: Ending | None = None
    """The ended object to which its edits belong, because the handler has not read a later state.

    `note_edit` sets it, and `hold` resets it at the next read.
    """
    _after_edits: Callable[[], None] | None = None
    """Decides whether the edits of the current step stay. `note_edit` sets it; `_end_step` runs and resets it."""
    _deleted: _OwnDeletion | None = None
    """Set after the call has deleted the key, if other calls can run beside it."""

    def __init__(self, kept: KeptState) -> None:
        self.kept = kept

    def end_with_key(self) -> Self:
        """Let a reminder store nothing after another call has deleted its key."""
        self._deletions = self.kept.deletions
        return self

    @property
    def is_plain(self) -> bool:
        """Whether it may go on from a deleted state to the next. A transaction runs again, and a reminder ends."""
        return not self.is_transaction and self._deletions is None

    @property
    def is_running(self) -> bool:
        """Whether the handler or one of its streams is running."""
        return bool(self.kept) and (self._streams is None or self._streams.running > 0)

    @types.coroutine
    def run_in_steps(self, running: Awaitable[T]) -> Generator[Any, Any, T]:
        """Await the handler; raises as `check` in place of its result or its error.

        The loop does what ``await running`` does: it passes each *trap*, the handler's request to wait, on to Trio, and
        Trio's answer back. It is written out so that `_wait` and `_begin_step` run around each wait.
        """
        current_holder.set(self)
        steps = running.__await__()
        try:
            trap = next(steps)
            while True:
                self._wait()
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
                return cast("T", self._finish(value, answers=True))
            self.release()  # the fast path: there is nothing to check, and no stream follows
            return value
        except BaseException as error:
            self._finish(answers=isinstance(error, Exception))
            raise

    async def run_stream(self, fill: Callable[[], Awaitable[T]]) -> T:
        """Run a stream of the reply, which may use the objects that its handler has read; raises as `check`."""
        assert self._streams is not None
        filling = fill()
        self._streams.to_come -= 1
        self._streams.running += 1
        self._begin_step()
        return await self.run_in_steps(filling)

    def _finish(self, result: object = None, *, answers: bool) -> object:
        """End the handler or a stream, and return its result; raises as `check` if it ``answers``."""
        if self._streams:
            self._streams.running -= 1
        try:
            if answers:
                self.check()
            if isinstance(result, Reply) and result.sources and not self._streams:
                self._streams = _Streams(len(result.sources))
                return HoldingReply(result, self)
            return result
        finally:
            self._end_step()
            has_streams_left = self._streams and (self._streams.running or self._streams.to_come)
            if not has_streams_left:
                self.release()

    def release(self) -> None:
        """End the call. A task that it has started elsewhere keeps the holder, and must not keep the key in memory."""
        if self.epoch is self.kept.epoch:
            self.kept.leave_epoch()
        self.__dict__.clear()  # each field has the default of its class again

    # ------------------------------------------------------------------------------------------- what the handler does

    def hold(self, *, reads: bool = True) -> None:
        """Record that the handler ``reads`` the state, or edits a record; raises as `check` if it has failed."""
        kept = self.kept
        if kept.is_disturbed:
            self._catch_up()
            if reads:
                self._outdated = None
                if self._deleted and self._deleted.is_superseded and not self._deleted.expects_revival:
                    self._deleted = None  # it goes on with the next state
        if self.epoch is None:
            self.epoch = kept.enter_epoch()
        self._save_point = kept.save_point
        is_beside_transaction = kept.change is not None and not self.is_transaction
        if is_beside_transaction and self._in_step and self._after_step is None:
            self._after_step = partial(self._ride_if_changed, kept.fingerprint())

    def _catch_up(self) -> None:
        """Leave an epoch that is over, and watch the state if it is a deleted one."""
        kept = self.kept
        self._notice_losses()
        if self._failure and kept.log.is_usable:
            self.check()  # a call that can store nothing must not act on a later state: it could pay that out
        if self.epoch is not None and self.epoch is not kept.epoch:
            ending = self.epoch.ending
            assert ending is not None
            self._watch(ending)
            if ending.state is not None and ending.deleter is not self:
                self._earlier = (*self._earlier[:MAX_ENDED], ending)
            self.epoch = None
        self._watch(kept.epoch.ending)

    def note_edit(self) -> None:
        """Record that the handler is about to edit a record, or to start a workflow.

        The edit goes to the live state, but its change may follow in the next line, and go to an ended object. That
        change is refused. If the edit stayed, a workflow would pay out a balance that the deleter has paid already.
        """
        if self._outdated is None and self.epoch is not None:
            self._outdated = self.epoch.ending
        if self._outdated is not None and self._in_step and self._after_edits is None:
            state, position = self.kept.fingerprint()
            starts = len(self.kept.log.starts)
            self._after_edits = partial(self._undo_edits_if_failed, self._outdated, state, position, starts)

    def note_deletion(self) -> None:
        """Record that the handler has deleted the key, which does not end its own reminder."""
        self._deleted = None
        if self._deletions is not None:
            self._deletions += 1

    def fail(self, reason: str) -> None:
        """Let the call neither write nor answer."""
        self._failure = self._failure or reason

    def check(self, *, is_item: bool = False) -> None:
        """Raise `OwnershipLost` if a change of the handler may be lost.

        Before an item of a stream (``is_item``), only the object that was read last is compared. Otherwise each
        deletion would make all later items cost more.
        """
        self._notice_losses()
        if self.epoch is not None and (last := self.epoch.ending) is not None:
            self._compare(last)
            if self.is_transaction and last.deleter is None:  # its answer may rest on a change that was undone
                self.fail(UNDONE)
        if not is_item:
            for ending in self._earlier:
                self._compare(ending)
            if len(self._earlier) > MAX_ENDED:
                self.fail(_TOO_MANY)
        if self._failure:
            raise OwnershipLost(self._failure, key=self.kept.key) from None

    def check_write(self, *, overwrites: bool = False) -> None:
        """Raise as `check`, and also if a write would build on a state that another call has deleted.

        A plain handler that ``overwrites`` the state may go on. Two logouts that both delete a session must succeed,
        although nothing tells them from two payouts of one balance.
        """
        ending = self.kept.epoch.ending
        if self.is_transaction and self.epoch is not None:  # what it has read decides, even if the next state exists
            ending = self.epoch.ending
        may_go_on = overwrites and self.is_plain
        if ending is not None and ending.deleter is not self and not may_go_on:
            self.fail(ending.reason)
        self.check()

    def check_revival(self) -> None:
        """Raise as `check` before a checkpoint, which brings a deleted object back unless the next state exists.

        A deleter that has not read the next state cannot see the difference, and takes its object for the live state.
        So each change since the deletion is lost. The checkpoint alone is harmless: it may only set a reminder.
        """
        if self._deleted and self._deleted.is_superseded:
            self._deleted.expects_revival = True
            self.check()

    def check_assignment(self, state: object) -> None:
        """Raise as `check_write`, and also if ``state`` is a read-only object."""
        endings = self._earlier
        if self.epoch is not None and self.epoch.ending is not None:
            endings += (self.epoch.ending,)
        for ending in endings:
            is_ended_object = state is not None and state is ending.state
            if is_ended_object and ending.deleter is not self:
                self.fail(ending.reason)
        self.check_write(overwrites=True)
        if self._deleted and not self._deleted.is_superseded and state is not self.kept.state_object:
            self._deleted.was_assigned = True

    def _notice_losses(self) -> None:
        """Fail the call for the losses that `_compare` cannot find."""
        is_reminder = self._deletions is not None
        if is_reminder and self._deletions != self.kept.deletions:
            self.fail(DELETED)
        if self._deleted and self._deleted.find_lost_change():
            self.fail(_TOO_LATE)
        # An invalid state cannot be compared, so each call that has run since it was saved may have changed it.
        if self.epoch is not None and self.epoch.ending is not None and self.epoch.ending.unsaved == self._save_point:
            self.fail(UNDONE)

    def _compare(self, ending: Ending) -> None:
        """Fail the call if it has changed the read-only object of ``ending``, or may have."""
        has_run_alone = self._in_step and ending in self._watched  # since the object was last compared
        is_guilty = ending.find_change(by=self if has_run_alone else None)
        if (is_guilty or ending.blames_all) and ending.deleter is not self:
            self.fail(ending.reason)

    # ----------------------------------------------------------------------------------------------------------- steps

    def _begin_step(self) -> None:
        """Catch up with what other calls have done while the handler waited."""
        self._in_step = True
        if self.epoch is None:
            return
        kept = self.kept
        if self.epoch is kept.epoch:
            self._save_point = kept.save_point
        if kept.is_disturbed:
            if (last := self.epoch.ending) and last.deleter is self:
                self._follow_own_deletion(last)
            self._notice_losses()
            endings = *self._watched, self.epoch.ending
            self._watched = ()
            for ending in endings:
                self._watch(ending)
            if self._failure and self.epoch.ending is None:  # it holds the live state, but may store nothing
                self._after_step = partial(Baseline(kept.state_object, kept.owned.dump).find_change, puts_back=True)

    def _follow_own_deletion(self, ending: Ending) -> None:
        """Keep the record that `check_revival` needs of a deletion by this call."""
        kept = self.kept
        is_superseded = self.epoch is not kept.epoch
        may_overlap = not kept.owned.one_at_a_time or kept.feed is not None
        if is_superseded or may_overlap:  # other deletions need not pay for an encoding
            self._deleted = self._deleted or _OwnDeletion(Baseline(ending.state, kept.owned.dump))
            self._deleted.is_superseded = is_superseded

    def _watch(self, ending: Ending | None) -> None:
        """Compare an ended object at the end of this step, if its deleter or ``own.state`` could show a change."""
        if ending is None or ending in self._watched:
            return
        # Watching also shows which call has made a change, so that the other holders need not fail. That alone is not
        # worth it in a key with followers: they run a step for each write, and would encode the object each time.
        is_cheap = self.kept.feed is None and self.epoch is not None and ending is self.epoch.ending
        is_visible = ending.deleter_runs or ending is self.kept.epoch.ending
        if is_visible or is_cheap:
            ending.find_change(by=None)  # a change from before this step is not this step's
            if ending.deleter is not self:
                ending.protect(self.kept.owned.dump)
            self._watched = (*self._watched[-MAX_ENDED:], ending)

    def _end_step(self) -> None:
        """Check what the step has changed, before any other call can see it."""
        for ending in self._watched:
            self._compare(ending)
        if self._after_edits is not None:
            self._after_edits()
            self._after_edits = None
        if self._after_step is not None:
            self._after_step()
            self._after_step = None
        self._in_step = False
        self.kept.note_wait()

    _wait = _end_step  # `TransactionHolder` does more before a wait than at the end of the handler

    def _undo_edits_if_failed(self, outdated: Ending, state: bytes, position: int, starts: int) -> None:
        """Take back the step's edits if the call has failed. The last three arguments are from before these edits."""
        self._notice_losses()
        self._compare(outdated)
        if self._failure and self.kept.try_encoded() == state:  # a change of the live state stays, with its edits
            self.kept.undo_edits(position)
            self.kept.log.drop_starts(keep=starts)

    def _ride_if_changed(self, before: object) -> None:
        """Become a rider of the running transaction, if this step has changed the state or its records."""
        if self.kept.change is not None and self.kept.fingerprint() != before:
            self.kept.change.add_rider(self)


class TransactionHolder(Holder):
    """The holder of a handler with ``once=True``."""

    is_transaction = True
    _before_wait: Callable[[], None] | None = None
    _after_wait: Callable[[], None] | None = None

    def call_around_waits(self, before: Callable[[], None], after: Callable[[], None]) -> None:
        """Call these functions around each wait of the handler."""
        self._before_wait = before
        self._after_wait = after

    def _wait(self) -> None:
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
