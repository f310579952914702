"""Calls that overlap in one key, and may hold its state in a variable while they wait.

Invariant: **a change reaches the live state, or its call fails.** An undo keeps to that by replacing no object: see
`memento.py`. A deletion has to replace it, because the deleting call may go on with the object. That ends an `Epoch`:

    deposit                        close
    account = own.state
    waits                          deletes the key, and pays out its 10
    account.cents += 100           no write may store this object: it would bring the 10 back

The object of an ended epoch is read-only, except for the call that has deleted it. Any other call that changes it gets
`OwnershipLost`, after which a call with ``once=True`` runs again. A call that only reads is not disturbed.

Python does not report who changes an object. So each call has a `Holder`, which compares the ended objects that the
call has read with their last bytes, before a write or an answer. While the deleting call could see a change, it also
compares around each *step*, which is the handler's code between two waits, and puts the change back.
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
    was_assigned: bool = False
    is_superseded: bool = False
    """Whether another call has made the next state."""
    expects_revival: bool = False
    """Whether the deleter has made a checkpoint after that."""

    def find_lost_change(self) -> bool:
        return self.expects_revival and (self.was_assigned or self.baseline.find_change(puts_back=False))


class Holder(StateUser):
    """The record of what one call has read: one run of a handler, together with the streams of its reply."""

    # Nearly all calls keep most of these values, and assigning them would cost each call time.
    kept: KeptState
    """None after the end of the call."""
    is_transaction = False
    _streams: _Streams | None = None
    _deletions: int | None = None
    """For a reminder, the `KeptState.deletions` that do not end it."""
    _failure = ""
    """Why the call may store nothing more; empty while it may."""
    _earlier: tuple[Ending, ...] = ()
    _watched: tuple[Ending, ...] = ()
    """The deleted objects that are compared around each step."""
    _save_point: object = ()
    """The `KeptState.save_point` when it has last run."""
    _in_step = True
    _after_step: Callable[[], object] | None = None
    """Looks at what the current step has done to the live state."""
    _outdated: Ending | None = None
    """The ended object to which its edits belong, because the handler has not read a later state."""
    _after_edits: Callable[[], None] | None = None
    """Decides whether the edits of the current step stay."""
    _deleted: _OwnDeletion | None = None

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
        """Await the handler; raises as `check` in place of its result or its error."""
        current_holder.set(self)
        steps = running.__await__()
        try:
            trap = next(steps)
            while True:
                self._wait()
                try:
                    resume, sent = steps.send, (yield trap)
                except BaseException as error:  # noqa: BLE001 - the handler gets it from its await
                    resume = steps.throw
                    sent = error
                self._begin_step()
                trap = resume(sent)
        except StopIteration as ended:
            value: T = ended.value
            if self._streams or self.kept.is_disturbed or isinstance(value, Reply):
                return cast("T", self._finish(value, answers=True))
            self.release()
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
            if not (self._streams and (self._streams.running or self._streams.to_come)):
                self.release()

    def release(self) -> None:
        """End the call. A task that it has started elsewhere keeps the holder, and must not keep the key in memory."""
        if self.epoch is self.kept.epoch:
            self.kept.leave_epoch()
        self.__dict__.clear()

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
        if kept.change is not None and not self.is_transaction and self._in_step and self._after_step is None:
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
            before = *self.kept.fingerprint(), len(self.kept.log.starts)
            self._after_edits = partial(self._undo_edits_if_failed, self._outdated, *before)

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

        An item compares only the object that was read last, or each deletion would make all later items dearer.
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

        A plain handler that ``overwrites`` the state may go on: two logouts look exactly like two payouts.
        """
        ending = self.kept.epoch.ending
        if self.is_transaction and self.epoch is not None:  # what it has read decides, even if the next state exists
            ending = self.epoch.ending
        if ending is not None and ending.deleter is not self and not (overwrites and self.is_plain):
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
        for ending in (*self._earlier, self.epoch.ending if self.epoch else None):
            if ending is not None and ending.deleter is not self and state is not None and state is ending.state:
                self.fail(ending.reason)
        self.check_write(overwrites=True)
        if self._deleted and not self._deleted.is_superseded and state is not self.kept.state_object:
            self._deleted.was_assigned = True

    def _notice_losses(self) -> None:
        if self._deletions not in (None, self.kept.deletions):
            self.fail(DELETED)
        if self._deleted and self._deleted.find_lost_change():
            self.fail(_TOO_LATE)
        # An invalid state cannot be compared, so each call that has run since it was saved may have changed it.
        if self.epoch is not None and self.epoch.ending is not None and self.epoch.ending.unsaved == self._save_point:
            self.fail(UNDONE)

    def _compare(self, ending: Ending) -> None:
        is_guilty = ending.find_change(by=self if self._in_step and ending in self._watched else None)
        if (is_guilty or ending.blames_all) and ending.deleter is not self:
            self.fail(ending.reason)

    # ----------------------------------------------------------------------------------------------------------- steps

    def _begin_step(self) -> None:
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
        # Knowing the changer also spares the other readers. But followers have steps for each write, and would slow it.
        is_cheap = self.kept.feed is None and self.epoch is not None and ending is self.epoch.ending
        if ending.deleter_runs or ending is self.kept.epoch.ending or is_cheap:
            ending.find_change(by=None)
            if ending.deleter is not self:
                ending.protect(self.kept.owned.dump)
            self._watched = (*self._watched[-MAX_ENDED:], ending)

    def _end_step(self) -> None:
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

    _wait = _end_step

    def _undo_edits_if_failed(self, outdated: Ending, state: bytes, position: int, starts: int) -> None:
        self._notice_losses()
        self._compare(outdated)
        if self._failure and self.kept.try_encoded() == state:  # a change of the live state stays, with its edits
            self.kept.undo_edits(position)
            self.kept.log.drop_starts(keep=starts)

    def _ride_if_changed(self, before: object) -> None:
        if self.kept.change is not None and self.kept.fingerprint() != before:
            self.kept.change.add_rider(self)


class TransactionHolder(Holder):
    """The holder of a handler with ``once=True``."""

    is_transaction = True
    _around_waits: tuple[Callable[[], None], Callable[[], None]] | None = None

    def call_around_waits(self, before: Callable[[], None], after: Callable[[], None]) -> None:
        """Call these functions around each wait of the handler."""
        self._around_waits = before, after

    def _wait(self) -> None:
        if self._around_waits:
            self._around_waits[0]()
        self._end_step()

    def _begin_step(self) -> None:
        super()._begin_step()
        if self._around_waits:
            self._around_waits[1]()


class HoldingReply(Reply[Any]):
    """A reply with the holder of its handler, for its streams, which begin later."""

    __slots__ = ("holder",)

    def __init__(self, reply: Reply[Any], holder: Holder) -> None:
        super().__init__(reply.value, reply.sources)
        self.holder = holder
