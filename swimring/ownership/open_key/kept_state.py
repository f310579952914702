"""The state of one open key, and its way to the backend, which is the replicas or a database.

`KeptState` takes a state through three stages, and is named for the last, which alone survives a crash:

    working     the object that handlers change                    `WorkingState`
    pending     the bytes of the last write, not yet committed     `WriteLog.last`
    committed   the bytes that the backend has acknowledged        `WriteLog.committed`; `KeyState.kept` in the API

`WriteLog` decides what a commit contains, whom it answers, and what a refusal undoes. This file is its driver: it
encodes the working state for the log, gives the backend one commit at a time, and reports the outcome.

Invariant: a write returns only after a commit that contains it has succeeded, and at most one commit is in flight.

`checkpoint` logs an ordinary write, and calls `wait_committed`. The first writer is the *leader*, and makes the commit.
Writers that come meanwhile wait, and one of them then leads one commit for all of them. This is group commit.
Writes are numbered, and `WriteLog.begun` is the number of the last. A commit answers all writers up to its number.

That is all for most keys. The other cases use these terms:

    turn          a handler's exclusive use of the key
    transaction   a running handler with ``once=True``. Its change is written when it returns, and undone if it raises
    feed          the committed states, for handlers that read ``own.changes()``. These run beside later calls
    reminder      a call that the key makes to itself later. It is stored with the state
    start         a request for a workflow run, which the next write stores beside the state
    missing key   a key with ``auto_create=False`` that has no state
    live state    a state that calls may build on (`WriteLog.is_usable`). A deleted key has none until its next write
    revival       a checkpoint after the handler's own deletion, which brings the state back: see `revival.py`
    epoch         the life of one state object, until a deletion or an undo replaces it: see `epochs.py`
    holder        the record of what one running call has read: see `state_holders.py`

The base classes look after the working state. An ordinary write needs only the first two:

    WorkingState      `encoded` and `restore` turn the object into bytes and back
    CheckedState      `encode_for_write` refuses a state that cannot be stored, and `good_state` rolls it back
    SharedState       keeps track of the holders. They need checks only once `is_disturbed` is set, by a deletion
                      (`note_deletion`) or an undo (`go_back_to`). A revival is `_check_revival` and `_revoke_deletion`
    AssignableState   replaces the object, for ``own.state = state``
"""

from __future__ import annotations

import hashlib
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import trio

from swimring.errors import LocalProtocolError, Overloaded, OwnershipLost
from swimring.state import NO_STATE, MissingKeyLog, WriteLog

from .answers import KeyAnswers
from .assignable_state import AssignableState
from .change_feed import ChangeFeed
from .epochs import UNREAD, StateUser
from .waiting_writes import WaitingWrites

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from swimring.identity import Key
    from swimring.ownership.leases.lease import Content, Lease
    from swimring.ownership.leases.open_records import OpenRecords
    from swimring.service import OwnedKeys
    from swimring.state import Reminders

    from .transaction import Transaction


class KeptState(AssignableState):
    """The state of one open key. Each commit stores it together with its reminders and the answers of its calls."""

    __slots__ = ("_answers", "_before_storing", "_is_committing", "_now", "_waiting_writes", "feed", "transaction")

    def __init__(self, owned: OwnedKeys[Any], key: Key, lease: Lease, now: Callable[[], float]) -> None:
        """Begin with the stored state that this node has found when it took ``lease``."""
        super().__init__(owned, key)
        # These three belong to `SharedState`. An `__init__` of its own would cost a call for each key that opens.
        self.epoch = UNREAD  # stands in for an epoch until a handler reads the state
        self.times_deleted = 0
        self.is_disturbed = False
        self.lease = lease
        self._now = now
        make_log = WriteLog if owned.form.missing is None else MissingKeyLog  # the latter for ``auto_create=False``
        self.log = make_log(lease, lease.restored, self._decode_stored_state(), owned._is_start)  # noqa: SLF001
        if lease.records is not None:
            self.log.use_records(lease.records.log)
        self._answers: KeyAnswers | None = None
        self._is_committing = False
        """Whether a leader has a commit in flight."""
        self._waiting_writes: WaitingWrites | None = None
        """The writers that wait for the leader, if any do."""
        self.transaction: Transaction | None = None
        """The transaction that has the turn. All other writes wait for its end."""
        self._before_storing: Callable[[bytes], None] | None = None
        """Gets each state that is about to go to the backend. `calling_before_storing` sets it."""
        self.feed: ChangeFeed[Any] | None = None
        """The committed states for the readers of ``own.changes()``, if the key has any."""

    def _decode_stored_state(self) -> bytes:
        """Decode the stored state, if there is one; return it as this program encodes it."""
        copy = self.lease.restored
        if copy is None or copy.is_deleted:
            return NO_STATE
        self.restore(copy.state)
        # A newer program adds the defaults of new fields. These would look like a change that needs a commit.
        with suppress(LocalProtocolError):
            return self.encoded()
        return copy.state

    # ---------------------------------------------------------------------------------- writes: from working to pending

    async def checkpoint(self) -> None:
        """Commit the working state: see `KeyState.checkpoint`. Most need only `log.write` and `wait_committed`."""
        if self.transaction is not None or self.is_disturbed:
            await self.wait_writable()
            self._check_revival()  # raises if another call has given the key a new state first
        if self._state is None and self.is_missing:  # the first test is only a shortcut for the second
            # A checkpoint must not create the key. With unchanged reminders, this only checks it and commits starts.
            await self.commit_with(self.log.reminders)
            return
        self.log.write(self.encode_for_write(self.log.reminders))
        self._revoke_deletion()  # a checkpoint after the handler's own deletion brings the state back
        await self.wait_committed()

    async def delete(self) -> None:
        """Delete the state: see `KeyState.delete`."""
        await self.wait_transaction_ended()
        holder = self.holder or StateUser()  # code outside of a handler gets a stand-in, which passes all checks
        holder.check_write(overwrites=True)  # a call that is going to fail must not delete first
        self.note_deletion(holder)
        self.log.delete()
        await self.wait_committed()

    async def commit_with(self, reminders: Reminders) -> None:
        """Commit the working state with ``reminders``. If the state is invalid, the reminders stay as they are."""
        self._check_revival()
        state = self.encode_for_write(reminders)
        if self.is_missing and reminders == self.log.reminders:  # there is nothing else to store
            await self.commit_starts()
            await trio.lowlevel.checkpoint()  # Trio's kind of checkpoint: let other tasks run
            return
        self.log.set_reminders(reminders)  # before the write, which adds the starts to them
        self.log.write(state)
        self._revoke_deletion()
        await self.wait_committed()

    async def commit_starts(self) -> None:
        """Return when all starts are committed, with the working state or its deletion; raises as `checkpoint`."""
        await self.wait_transaction_ended()
        if self.log.starts and self.log.is_usable:
            self.log.write(self.encode_for_write(self.log.reminders))
        elif self.log.starts:  # the key is deleted, and a write of its state would bring it back
            self.log.delete()
        if self.log.is_pending:
            await self.wait_committed()

    async def commit_reminders(self) -> None:
        """Commit the reminders with the state of the last write; raises as `checkpoint`."""
        if self.log.write_reminders():
            await self.wait_committed()

    # ------------------------------------------------------------------------------- commits: from pending to committed

    async def wait_committed(self, *, yields: bool = True) -> None:
        """Return when the last write is committed. Call it only while that write is pending.

        If no commit is in flight, this task becomes the leader, and makes one. Otherwise it waits. If a leader fails or
        is cancelled, a waiting task takes the lead, and commits the writes that are still pending.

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
                self._fail_refused_writes(error)
            self._pass_lead()
            raise
        last_committed_write = self.log.acknowledge(copy)
        self._is_committing = False
        # `is_write` is False if the commit has only added answers of calls, which are no news for the feed.
        if self.feed is not None and self.log.is_write:
            self.feed.publish(copy)
        if self._waiting_writes is not None:
            self._waiting_writes.release(last_committed_write)
            self._pass_lead()

    def _pass_lead(self) -> None:
        """End this task's lead. If other writers wait, one of them makes the next commit."""
        self._is_committing = False
        if self._waiting_writes:
            self._waiting_writes.wake_leader()
        else:
            self._waiting_writes = None
            self.log.abandon()  # pending writes stay, and cannot be undone any more: no writer is left to be told

    def _has_leader(self) -> bool:
        return self._is_committing

    def _begin_commit(self) -> Content:
        """Return the last write. The backend asks when it is ready to send, so writes that began meanwhile join."""
        state, self.lease.is_write = self.log.begin_commit()
        return self._make_content(state)

    def _make_content(self, state: bytes) -> Content:
        """Return all that the backend stores together: ``state``, the answers of calls, and the reminders."""
        if self._before_storing is not None:
            self._before_storing(state)
        # One commit can contain several writes, and `KeyState.checkpoints` counts each. The backend numbers its copy
        # `sequence + 1`, which has to be the number of the last of these writes.
        if self.log.begun > self.lease.sequence:
            self.lease.sequence = self.log.begun - 1
        if self._answers is None:
            return state, self.log.found_answers, self.log.reminders
        return state, self._answers.encoded(), self.log.reminders

    def _fail_refused_writes(self, error: Overloaded) -> None:
        """Fail the writes of a commit that found no capacity, and undo them if `WriteLog.refuse` decides so."""
        refusal = self.log.refuse(self._state_outside_transaction)
        for call in refusal.calls:
            self.answers.discard(call)
        if refusal.is_undone:
            if self.log.is_usable:  # the key has a state again, so any deletion was among the undone writes
                self._revoke_deletion()
            if self.transaction is None:
                self.go_back_to(self.log.last)
            else:  # the transaction is using the working state, and undoes the writes when it ends
                self.transaction.refuse(self.log.last, error)
        if self._waiting_writes:
            self._waiting_writes.release(refusal.through, error)

    def count_checkpoints(self) -> int:
        """Return the number of the last write: see `KeyState.checkpoints`."""
        return max(self.log.begun, self.lease.sequence)

    # ------------------------------------------------------------------------------------ writes wait for a transaction

    def begin_transaction(self, transaction: Transaction) -> None:
        """Let other writes wait until ``transaction`` ends: they would commit half of its change."""
        self.transaction = transaction

    def end_transaction(self, transaction: Transaction) -> None:
        """Let other writes begin."""
        self.transaction = None
        if transaction.waiting is not None:
            transaction.waiting.unpark_all()

    async def wait_writable(self) -> None:
        """Wait until the current handler may begin a write; raises as `Holder.check_write`."""
        if self.transaction is not None and (holder := self.holder) and holder.epoch is not None:
            # The handler may have changed the state unseen, through a variable or in another task. If the transaction
            # is undone, that change is erased too, so this write has to fail. A *rider* fails with such an undo.
            self.transaction.add_rider(holder)
        await self.wait_transaction_ended()
        if self.is_disturbed and (holder := self.holder):
            holder.check_write()

    async def wait_transaction_ended(self) -> None:
        """Wait until no transaction has the turn."""
        while self.transaction is not None:  # the next transaction may begin before the woken task runs
            self.transaction.waiting = self.transaction.waiting or trio.lowlevel.ParkingLot()
            await self.transaction.waiting.park()

    def _state_outside_transaction(self) -> bytes:
        """Return the working state as it was before the running transaction, if any; `NO_STATE` if it is invalid."""
        if self.transaction is not None:
            return self.transaction.before
        return self.try_encoded()

    # ------------------------------------------------------------------------------ records, answers, ids and observers

    def open_records(self) -> OpenRecords | None:
        """Return the records for a handler that may edit them; None if the backend cannot store any."""
        records = self.lease.backend.open_records(self.lease)
        if records is not None:
            self.log.use_records(records.log)
        return records

    @property
    def answers(self) -> KeyAnswers:
        """The answers of the calls with ``once=True``."""
        if self._answers is None:
            self._answers = KeyAnswers(self.lease, self.log.found_answers, self._now)
        return self._answers

    def new_id(self) -> bytes:
        """Return 16 bytes that no other call of this method returns, for any key on any node."""
        fence = self.lease.fence
        self.lease.ids += 1
        count = self.lease.ids
        text = f"{self.owned.service} {self.key!a} {fence.number} {fence.owner} {count}"  # keys can share a fence
        return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=16).digest()

    def open_feed(self, moved: Callable[[], OwnershipLost]) -> ChangeFeed[Any]:
        """Return `feed`, which begins with the last commit. ``moved`` makes the error that ends its readers."""
        if self.feed is None:
            self.feed = ChangeFeed(self.log.copy, load=self.owned.form.load, moved=moved)
        return self.feed

    @contextmanager
    def calling_before_storing(self, prepare: Callable[[bytes], None]) -> Iterator[None]:
        """In the block, call ``prepare`` with the state of each commit and hand-off. It may change the reminders."""
        self._before_storing = prepare
        try:
            yield
        finally:
            self._before_storing = None

    # --------------------------------------------------------------------------------------- hand-off to the next owner

    def hand_off_reminders(self) -> None:
        """Store the reminders for the next owner, with the state of the last write: a handler may be amid a change."""
        if (state := self.log.state_for_reminders) is not None:
            with suppress(Overloaded, OwnershipLost):  # the next owner then finds the reminders of the last commit
                self.lease.backend.hand_off(self.lease, self._make_content(state))

    def hand_off_changes(self) -> None:
        """Store what is not committed for the next owner, when no handler runs any more; raises as `checkpoint`."""
        has_pending_state = self.log.is_pending and self.log.last
        has_pending_work = has_pending_state or self.log.starts  # an error here would lose it
        needs_check = self.may_be_invalid or self.is_missing  # a missing key must not hand off new records
        if has_pending_work or needs_check:
            # `good_state` replaces an invalid working state by the last write, so the hand-off still takes place.
            state = self.log.take_final(self.good_state)
        else:
            # The last write is committed, so a rollback would save nothing. An invalid state raises, which is logged.
            state = self.log.take_final(self.encoded)
        if state is not None:
            self.lease.backend.hand_off(self.lease, self._make_content(state))
