"""The state of one open key, and its way to the backend.

A state passes three stages, and a crash leaves only the last:

    working     the object that handlers change                    `WorkingState`
    pending     the bytes of the last write, not yet committed     `WriteLog.last`
    committed   the bytes that the backend has acknowledged        `WriteLog.committed`; `KeyState.kept` in the API

`WriteLog` decides what a commit contains, whom it answers, and what a refusal undoes. This file is its driver: it
encodes the working state for the log, gives the backend one commit at a time, and reports the outcome.

Invariant: a write returns only after a commit that contains it has succeeded, and at most one commit is in flight.

For an ordinary write, read `KeptState.checkpoint` and then `wait_committed`. The first writer is the *leader*, and
makes the commit. Writers that come meanwhile wait, and one of them then leads one commit for all of them.

Beside the state, a write stores *edits* of the key's records, and *starts*, which are requests for workflow runs. A key
is *missing* while it has no state, which needs ``auto_create=False``. A *turn* is a handler's exclusive use of the key.

Skip the section on calls that overlap at first, and each branch on `is_disturbed`: they serve deletions and undos.
The opening of `state_holders.py` defines their terms: holder, epoch, ending, follower, rider and memento.
"""

from __future__ import annotations

import hashlib
import logging
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import trio

from swimring._internal.error_codes import ErrorCode, with_code
from swimring.errors import LocalProtocolError, NoSuchKey, Overloaded, OwnershipLost
from swimring.state import MAX_STATE_BYTES, NO_STATE, MissingKeyLog, WriteLog, size_of_reminders

from .answers import KeyAnswers
from .change_feed import ChangeFeed
from .epochs import UNDONE, UNREAD, Ending, Epoch, StateUser, current_holder
from .waiting_writes import WaitingWrites
from .working_state import WorkingState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from swimring.identity import Key
    from swimring.ownership.leases.lease import Content, Lease
    from swimring.ownership.leases.open_records import OpenRecords
    from swimring.service import OwnedKeys
    from swimring.state import Reminders

    from .memento import Memento

_log = logging.getLogger("swimring.ownership")


class OpenChange:
    """The change of a handler with ``once=True``, while that handler runs."""

    __slots__ = ("before", "refusal", "riders", "waiting")

    before: bytes
    """The state that an error of the handler restores."""
    refusal: Overloaded | None
    """Set if the change builds on earlier writes that the backend has refused. The handler's call then raises it."""
    riders: tuple[StateUser, ...]
    """The followers that have changed the state meanwhile, outside of a turn. An undo erases their changes too."""
    waiting: trio.lowlevel.ParkingLot | None
    """The writes of other calls, which wait for its end."""

    def add_rider(self, follower: StateUser) -> None:
        """Let an undo fail ``follower``. Its answer does not wait for that: this handler may be waiting for it."""
        if follower not in self.riders:
            self.riders += (follower,)

    def refuse(self, before: bytes, refusal: Overloaded) -> None:
        """Let the handler fail when it ends, and restore the state ``before`` the writes that were undone."""
        self.before = before
        self.refusal = refusal


class KeptState(WorkingState):
    """The state of one open key. Each commit stores it together with its reminders and the answers of its calls."""

    __slots__ = (
        "_answers", "_is_committing", "_now", "_waiting_writes", "_watch", "change", "deletions", "epoch", "feed",
        "is_disturbed", "lease", "log",
    )  # fmt: skip

    def __init__(self, owned: OwnedKeys[Any], key: Key, lease: Lease, now: Callable[[], float]) -> None:
        """Begin with the copy that the claim of ``lease`` has found."""
        super().__init__(owned, key)
        self.lease = lease
        self._now = now
        make_log = MissingKeyLog if owned.form.missing else WriteLog
        self.log = make_log(lease, lease.restored, self._restore_found(), owned._is_start)  # noqa: SLF001
        if lease.records is not None:
            self.log.use_records(lease.records.log)
        self._answers: KeyAnswers | None = None
        self._is_committing = False
        """Whether a leader has a commit in flight."""
        self._waiting_writes: WaitingWrites | None = None
        self.change: OpenChange | None = None
        """The change of the handler with ``once=True`` that has the turn."""
        self._watch: Callable[[bytes], None] | None = None
        self.feed: ChangeFeed[Any] | None = None
        """The committed states for the handlers that follow the key, if any does."""
        self.epoch = UNREAD
        """The epoch of the working state. It has an ending from a deletion until the next state exists."""
        self.deletions = 0
        """How often handlers have deleted the key since it was opened."""
        self.is_disturbed = False
        """Whether a deletion or an undo may have harmed a call, so that holders need checks. It then stays true."""

    def _restore_found(self) -> bytes:
        """Decode the stored state, if there is one; return it as this program encodes it."""
        copy = self.lease.restored
        if copy is None or copy.is_deleted:
            return NO_STATE
        self.restore(copy.state)
        # A newer program adds the defaults of new fields. These would look like a change that needs a commit.
        with suppress(LocalProtocolError):
            return self.encoded()
        return copy.state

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
        self._unknown = ()
        self.undo_edits()  # of a handler that went on after its deletion

    def checked(self, reminders: Reminders, raw: bytes = NO_STATE) -> bytes:
        """Return ``raw`` or the encoded working state, for a write with ``reminders`` and the starts that wait for it.

        Raises:
            LocalProtocolError: it does not fit its type, or is too large.
            NoSuchKey: the key has new reminders or records, but no state.
        """
        raw = raw or self.encoded()
        if self._state is None and raw == self.owned.form.missing:
            self._check_missing(reminders)
        beside = 0
        if reminders or self.log.starts:
            beside = size_of_reminders(reminders + self.log.starts)
        if len(raw) + beside > MAX_STATE_BYTES:
            self.may_be_invalid = True
            found = f"a state of {len(raw)} bytes"
            if beside:
                found += f", and reminders of {beside}"
            error = LocalProtocolError(f"{found}; at most {MAX_STATE_BYTES} are stored")
            raise with_code(ErrorCode.TOO_LARGE, error)
        return raw

    def _check_missing(self, reminders: Reminders) -> None:
        """Refuse new records and reminders of a missing key. Starts are allowed, as they also outlast a deletion."""
        records = self.lease.records
        has_edits = records is not None and records.log.has_changes and bool(records.log.last.life)
        if has_edits and self.has_holders(beside=self.holder):
            self.may_be_invalid = True  # `good_state` fails the other calls that may have made the edits
        elif has_edits:
            self.undo_edits()
        added = tuple(one for one in reminders if one not in self.log.reminders)
        has_new_reminders = added != self.log.only_starts(added)
        if has_edits or has_new_reminders:
            raise NoSuchKey(self.owned.service, self.key)

    @property
    def is_missing(self) -> bool:
        """Whether the key has no working state, and gets none until a handler assigns one."""
        return self._state is None and self.owned.form.missing is not None

    def good_state(self) -> bytes:
        """Return the working state as bytes, after going back to that of the last write if it cannot be stored.

        That is done before a later call, and not at the refusal: the handler may catch the error and repair the state.
        """
        try:
            raw = self.checked(self.log.reminders)
        except Exception as error:  # noqa: BLE001 - types that were registered are encoded by code of the application
            raw = self.log.last or self.log.committed
            if raw and self.epoch.ending is None:
                text = "key %r of %s goes on from its last checkpoint, because its state cannot be stored: %s"
                if not isinstance(error, NoSuchKey):  # any caller can name a missing key
                    _log.warning(text, self.key, self.owned.service, error, extra={"event": "state.refused"})
                self._replace(raw, unsaved=self.save_point)
                self.undo_edits()
                self.log.drop_starts()
        self.may_be_invalid = False
        return raw

    def is_kept(self, raw: bytes | None = None) -> bool:
        """Return whether a crash would leave the working state, which may be given as ``raw``: see `KeyState.kept`."""
        return self.log.is_settled and (raw or self.encoded()) == self.log.committed

    def count_checkpoints(self) -> int:
        """Return the number of the last write: see `KeyState.checkpoints`."""
        return max(self.log.begun, self.lease.sequence)

    def new_id(self) -> bytes:
        """Return 16 bytes that no other call of this method returns, for any key on any node."""
        fence = self.lease.fence
        self.lease.ids += 1
        count = self.lease.ids
        text = f"{self.owned.service} {self.key!a} {fence.number} {fence.owner} {count}"  # keys can share a fence
        return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=16).digest()

    # ---------------------------------------------------------------------- calls that overlap: see `state_holders.py`

    @property
    def holder(self) -> StateUser | None:
        """The holder of the current call. Code outside of the handlers of this key has none, and is not restricted."""
        holder = current_holder.get()
        if holder is not None and holder.kept is self:
            return holder
        return None

    def enter_epoch(self) -> Epoch:
        """Count one more holder of the current epoch, and return that."""
        epoch = self.epoch
        if epoch is UNREAD:
            epoch = self.epoch = Epoch()
        epoch.holders += 1
        return epoch

    def leave_epoch(self) -> None:
        """Count one holder less in the current epoch."""
        epoch = self.epoch
        epoch.holders -= 1
        if not (epoch.holders or epoch.ending):
            self.epoch = UNREAD

    def set_state(self, state: Any) -> None:
        """Replace the working state: see `KeyState.state`."""
        holder = self.holder
        if holder and self.is_disturbed:
            holder.check_assignment(state)
        if (ending := self.epoch.ending) is not None:
            self._assign_after_deletion(state, holder, ending)
        if holder:
            holder.hold()
        self._state = state

    def _assign_after_deletion(self, state: Any, holder: StateUser | None, ending: Ending) -> None:
        """Let ``state`` be the next state of a deleted key, or take the place of the deleted object."""
        is_deleter = holder is ending.deleter
        # The deleter's own assignment counts only with ``auto_create=False``, where an assignment creates a key.
        creates_key = holder is not None and (not is_deleter or self.owned.form.missing)
        if not creates_key:
            if state is not self._state:  # the key stays deleted, so other calls may only read this object too
                self.epoch = Epoch()
                self.epoch.ending = Ending(state, ending.deleter, None)
            return
        raw = self.checked(self.log.reminders, self.owned.dump(state))
        if not is_deleter:
            self.undo_edits()
        self.log.write(raw)  # this is the next state, which no first state may replace
        self._unknown = ()
        if is_deleter and state is ending.state:
            self._revoke_deletion()
        else:
            self.epoch = UNREAD

    def go_back_to(self, raw: bytes, memento: Memento | None = None) -> None:
        """Undo a change. With a ``memento``, or if nothing has changed, the objects stay for their holders."""
        if memento is not None:
            memento.put_back()
            self._state = memento.state
        if self.epoch.ending is not None:  # a decoded object would bring the deleted state back
            return
        is_alone = self.owned.one_at_a_time and not self.epoch.holders
        if is_alone or self.try_encoded() != raw:
            self._replace(raw)

    def fail_riders(self, change: OpenChange) -> None:
        """Fail the followers whose changes are undone together with ``change``."""
        for rider in change.riders:
            self.is_disturbed = True
            rider.fail(UNDONE)

    def _replace(self, raw: bytes, *, unsaved: object = None) -> None:
        """Decode a new working state. The old object is read-only for its holders. For ``unsaved``, see `Ending`."""
        if self.epoch.holders:
            self._end_epoch(None, unsaved)
            self.epoch = UNREAD
        self.restore(raw)

    def _end_epoch(self, deleter: StateUser | None, unsaved: object = None) -> None:
        self.is_disturbed = True
        if self.epoch is UNREAD:
            self.epoch = Epoch()
        self.epoch.ending = Ending(self._state, deleter, unsaved)
        if self.has_holders(beside=deleter):
            self.epoch.ending.protect(self.owned.dump)

    def has_holders(self, *, beside: StateUser | None) -> bool:
        """Return whether a running call other than ``beside`` has read the state."""
        others = self.epoch.holders
        if beside is not None and beside.epoch is self.epoch:
            others -= 1
        return others > 0

    def note_deletion(self, deleter: StateUser, *, is_final: bool = True) -> None:
        """Record a deletion, after which a reminder that runs beside ``deleter`` may store nothing.

        A deletion that ``is_final`` ends the epoch. It is not final if the same write brings the state back.
        """
        self.is_disturbed = True
        self.deletions += 1
        deleter.note_deletion()
        if is_final and self.epoch.ending is None:
            self._end_epoch(deleter)
            if deleter.is_running:
                deleter.hold()

    def _check_revival(self) -> None:
        if self.is_disturbed and (holder := self.holder):
            holder.check_revival()

    def _revoke_deletion(self) -> None:
        """Make the deleted object the live state again, if the key is deleted."""
        if self.epoch.ending is not None:
            self.epoch.ending.revoke()
            self.epoch.ending = None

    @property
    def needs_next_state(self) -> bool:
        """Whether the current call goes on to a new state, because the call that has deleted this one has ended."""
        ending = self.epoch.ending
        if ending is None or ending.deleter_runs:
            return False
        return self.holder is not None and self.holder.is_plain

    def fingerprint(self) -> tuple[bytes, int]:
        """Return a value that differs after any change of the state or its records."""
        return self.try_encoded(), self.record_position

    @property
    def save_point(self) -> object:
        """A value that changes within an epoch only at moments when a write contains all changes.

        Each holder notes it when it runs. If the state later cannot be stored, and goes back to the last write, only
        the holders that have noted the current value may have lost a change, and only these fail.
        """
        return self.log.last, self.epoch.times_seen_saved

    def note_wait(self) -> None:
        """Note that a handler begins to wait, and may have left a change that no write has."""
        if self.epoch is not UNREAD:
            self.epoch.has_waited = True

    def look_whether_saved(self) -> None:
        """Move the `save_point` if all changes are committed. Call it before the turn of a handler without ``once``.

        If that handler leaves a state that cannot be stored, the followers have then lost nothing, and go on.
        """
        if self.epoch.has_waited and (raw := self.try_encoded()) and self.is_kept(raw):
            self.epoch.times_seen_saved += 1
        self.epoch.has_waited = False

    # ------------------------------------------------------------------------------- the parts that not every key needs

    @property
    def answers(self) -> KeyAnswers:
        """The answers of the calls with ``once=True``."""
        if self._answers is None:
            self._answers = KeyAnswers(self.lease, self.log.found_answers, self._now)
        return self._answers

    def open_feed(self, moved: Callable[[], OwnershipLost]) -> ChangeFeed[Any]:
        """Return `feed`, which begins with the last commit. ``moved`` makes the error that ends its readers."""
        if self.feed is None:
            self.feed = ChangeFeed(self.log.copy, load=self.owned.form.load, moved=moved)
        return self.feed

    def open_records(self) -> OpenRecords | None:
        """Return the records for a handler that may edit them; None if the backend cannot store any."""
        records = self.lease.backend.open_records(self.lease)
        if records is not None:
            self.log.use_records(records.log)
        return records

    @property
    def record_position(self) -> int:
        """A number that each edit of a record raises, and that `undo_edits` lowers again."""
        return 0 if self.lease.records is None else self.lease.records.log.last.position

    def undo_edits(self, position: int = 0) -> None:
        """Take back the edits of records that are in no write, behind the `record_position` ``position``."""
        if self.lease.records is not None:
            self.lease.records.log.undo(position)

    @contextmanager
    def watching(self, watch: Callable[[bytes], None]) -> Iterator[None]:
        """Pass the state of each commit and hand-off during the block to ``watch``, which may change its reminders."""
        self._watch = watch
        try:
            yield
        finally:
            self._watch = None

    # ---------------------------------------------------------------------------- writes of handlers without once=True

    async def checkpoint(self) -> None:
        """Commit the working state: see `KeyState.checkpoint`."""
        if self.change is not None or self.is_disturbed:
            await self.wait_writable()
            self._check_revival()
        if self._state is None and self.is_missing:  # the first half saves most writes the call of a property
            await self.commit_with(self.log.reminders)
            return
        self.log.write(self.checked(self.log.reminders))
        self._revoke_deletion()
        await self.wait_committed()

    async def delete(self) -> None:
        """Delete the state: see `KeyState.delete`."""
        await self.wait_change_ended()
        holder = self.holder or StateUser()  # the second stands for code outside of a handler
        holder.check_write(overwrites=True)  # a call that is going to fail must not delete first
        self.note_deletion(holder)
        self.log.delete()
        await self.wait_committed()

    async def commit_with(self, reminders: Reminders) -> None:
        """Commit the working state with other reminders. If the state is invalid, the reminders stay as they are."""
        self._check_revival()
        state = self.checked(reminders)
        if self.is_missing and reminders == self.log.reminders:  # there is nothing else to store
            await self.commit_starts()
            await trio.lowlevel.checkpoint()
            return
        self.log.set_reminders(reminders)  # before the write, which adds the starts to them
        self.log.write(state)
        self._revoke_deletion()
        await self.wait_committed()

    async def commit_starts(self) -> None:
        """Return when all starts are committed, with the working state or its deletion; raises as `checkpoint`."""
        await self.wait_change_ended()
        if self.log.starts and self.log.is_usable:
            self.log.write(self.checked(self.log.reminders))
        elif self.log.starts:  # the key is deleted, and a write of its state would bring it back
            self.log.delete()
        if self.log.is_pending:
            await self.wait_committed()

    async def commit_reminders(self) -> None:
        """Commit the reminders with the state of the last write; raises as `checkpoint`."""
        if self.log.write_reminders():
            await self.wait_committed()

    def begin_change(self, change: OpenChange) -> None:
        """Let other writes wait, because a handler with ``once=True`` has the turn: they would commit half of it."""
        self.change = change

    def end_change(self, change: OpenChange) -> None:
        """Let other writes begin."""
        self.change = None
        if change.waiting is not None:
            change.waiting.unpark_all()

    async def wait_writable(self) -> None:
        """Wait until the current handler may begin a write; raises as `Holder.check_write`."""
        if self.change is not None and (holder := self.holder) and holder.epoch is not None:
            self.change.add_rider(holder)  # it may have made a change through a variable, or in another task
        await self.wait_change_ended()
        if self.is_disturbed and (holder := self.holder):
            holder.check_write()

    async def wait_change_ended(self) -> None:
        """Wait until a write may begin."""
        while self.change is not None:  # the next handler may begin its change before the woken task runs
            self.change.waiting = self.change.waiting or trio.lowlevel.ParkingLot()
            await self.change.waiting.park()

    # --------------------------------------------------------------------------------------------------------- commits

    async def wait_committed(self, *, yields: bool = True) -> None:
        """Return when the last write is committed, which has to be pending. A write that has failed is repeated.

        With ``yields=False`` it may return without letting other tasks run. That suits a write whose handler has ended.

        Raises:
            OwnershipLost: the fence is void.
            Overloaded: there is no capacity for the state.
        """
        if self._is_committing:
            self._waiting_writes = self._waiting_writes or WaitingWrites()
            is_committed = await self._waiting_writes.wait(self.log.begun, self._has_leader)
            if is_committed:  # else this task was woken to lead the next commit
                return
        self._is_committing = True
        lease = self.lease
        try:
            copy = None
            if not yields:
                copy = lease.backend.commit_nowait(lease, self._begin_commit)  # None if the commit has to wait
            if copy is None:
                copy = await lease.backend.commit(lease, self._begin_commit)
        except BaseException as error:
            if isinstance(error, Overloaded):
                self._refuse(error)
            self._pass_lead()
            raise
        through = self.log.acknowledge(copy)
        self._is_committing = False
        if self.feed is not None and self.log.is_write:
            self.feed.publish(copy)
        if self._waiting_writes is not None:
            self._waiting_writes.release(through)
            self._pass_lead()

    def _pass_lead(self) -> None:
        """Let a task that waits make the next commit."""
        self._is_committing = False
        if self._waiting_writes:
            self._waiting_writes.wake_leader()
        else:
            self._waiting_writes = None
            self.log.abandon()

    def _has_leader(self) -> bool:
        return self._is_committing

    def _begin_commit(self) -> Content:
        """Return the last write. The backend asks when it is ready to send, so writes that began meanwhile join."""
        state, self.lease.is_write = self.log.begin_commit()
        return self._content(state)

    def _content(self, state: bytes) -> Content:
        """Return all that the backend stores together: ``state``, the answers of calls, and the reminders."""
        if self._watch is not None:
            self._watch(state)
        # One commit can contain several writes, and `KeyState.checkpoints` counts each. The backend numbers its copy
        # `sequence + 1`, which has to be the number of the last of these writes.
        if self.log.begun > self.lease.sequence:
            self.lease.sequence = self.log.begun - 1
        if self._answers is None:
            return state, self.log.found_answers, self.log.reminders
        return state, self._answers.encoded(), self.log.reminders

    def _refuse(self, error: Overloaded) -> None:
        """Fail the writes of a commit that found no capacity, and undo them if `WriteLog.refuse` decides so."""
        refusal = self.log.refuse(self._state_without_change)
        for call in refusal.calls:
            self.answers.discard(call)
        if refusal.is_undone:
            if self.log.is_usable:
                self._revoke_deletion()
            if self.change is None:
                self.go_back_to(self.log.last)
            else:  # a handler is using the working state
                self.change.refuse(self.log.last, error)
        if self._waiting_writes:
            self._waiting_writes.release(refusal.through, error)

    def _state_without_change(self) -> bytes:
        """Return the working state without the change that a handler is making; `NO_STATE` if it cannot be encoded."""
        if self.change is not None:
            return self.change.before
        return self.try_encoded()

    # -------------------------------------------------------------------------------------------------------- hand-off

    def hand_off_reminders(self) -> None:
        """Store the reminders for the next owner, with the state of the last write: a handler may be amid a change."""
        if (state := self.log.state_for_reminders) is not None:
            with suppress(Overloaded, OwnershipLost):  # the next owner then finds the reminders of the last commit
                self.lease.backend.hand_off(self.lease, self._content(state))

    def hand_off_changes(self) -> None:
        """Store what is not committed for the next owner, when no handler runs any more; raises as `checkpoint`."""
        # If the working state cannot be stored, a pending write still has to reach the next owner.
        has_pending_state = self.log.is_pending and self.log.last
        may_go_back = self.may_be_invalid or self.is_missing or self.log.starts or has_pending_state
        state = self.log.take_final(self.good_state if may_go_back else self.encoded)
        if state is not None:
            self.lease.backend.hand_off(self.lease, self._content(state))
