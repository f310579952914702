"""Durable keys while ``durable`` is turned on in a running cluster: a migration by dual writes.

Members with the old program hold the same keys in memory, and never read a row. So a key has to be found in both
places, and written to both, until all members agree. `rollout.py` decides which step applies. Outside of a roll, each
method here does what that of `DurableBackend` does.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from swimring.errors import OwnershipLost, StateUnavailable
from swimring.identity import Fence
from swimring.state import NO_STATE, CallAnswers, split_mark

from .backend import DurableBackend, FenceTooLow, to_claimed
from .rollout import is_moved
from .row_content import flags_of, is_sole
from .row_lender import RowLender

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from swimring.ownership.leases.context import Context
    from swimring.ownership.leases.lease import Claimed, Content, Lease
    from swimring.ownership.leases.table import LeaseTable
    from swimring.ownership.replicated import ReplicatedBackend
    from swimring.service import KeyedStates
    from swimring.state import StateCopy, StateKey
    from swimring.storage import Row, Storage

    from .due_keys import DueKeys
    from .rollout import Rollout
    from .storage_client import OpenRow


class RolloutBackend(DurableBackend):
    """Stores states in rows, and also in memory while other members look for them there."""

    def __init__(
        self,
        context: Context,
        leases: LeaseTable,
        storage: Storage,
        *,
        states: dict[str, KeyedStates],
        memory: ReplicatedBackend,
        rollout: Rollout,
        due_keys: DueKeys,
        salt: int,
    ) -> None:
        """``memory`` is the backend of keys in memory. The other arguments are those of `DurableBackend`."""
        super().__init__(
            context,
            leases,
            storage,
            states=states,
            ask_to_close=memory.acquirer.ask_to_close,
            due_keys=due_keys,
            salt=salt,
        )
        self._memory = memory
        self._rollout = rollout
        self.lender: Final = RowLender(context, self.client, rollout, memory, states=states)

    def check_usable(self, state_key: StateKey) -> None:
        """Refuse the keys of a service whose members use several storages: see `StateBackend.check_usable`."""
        if (other := self._rollout.other_storages.get(state_key[0])) is not None:
            raise StateUnavailable(other, key=state_key[1], owner=self._context.me, retry_after=1.0)

    # -------------------------------------------------------------------------------------- step 1: open in both places

    async def claim(self, lease: Lease) -> Claimed:
        """Claim the key in memory if a member may hold it there, and take its row under the same fence."""
        row = self._add_row(lease)
        rollout = self._rollout
        if not rollout.claims_memory(row.owned, lease.state_key):
            await self._let_calls_finish(lease)  # a claim in memory does that by itself
        while True:
            # Asked anew after each wait, during which a member with the old program may have joined.
            in_memory = await self._memory.claim(lease) if rollout.claims_memory(row.owned, lease.state_key) else None
            if in_memory is not None:
                lease.is_for_reads = None  # the copy in memory may be later than the row
            try:
                copy = await self._take_row(row, self._next_fence() if in_memory is None else in_memory.fence)
            except FenceTooLow as refusal:
                if in_memory is not None:  # the next claim in memory has to be above the fence of the row
                    self._context.store.promise(lease.state_key, Fence(refusal.floor + 1, ""))
            else:
                if in_memory is not None:
                    copy = await self._reconcile(row, copy, in_memory.copy)
                return to_claimed(lease, copy)

    async def _read(self, row: OpenRow, found: Row) -> StateCopy:
        copy = await super()._read(row, found)
        row.was_sole = self._rollout.has_begun and is_sole(found.content)  # only a roll pays for the second decoding
        return copy

    async def _reconcile(self, row: OpenRow, stored: StateCopy | None, held: StateCopy | None) -> StateCopy | None:
        """Return the content with which a key opens that was claimed in both places."""
        lease = row.lease
        copy = stored
        row.in_memory = row.owned in self._rollout.differing
        if held is not None:
            if row.in_memory and held.replicas > lease.options.replicas:
                # A member with an older copy cannot leave until all replicas that this copy names have a newer one.
                lease.options = replace(lease.options, replicas=held.replicas)
            copy = await self._merge(row, stored, held)
        row.in_memory = row.owned in self._rollout.differing  # that may have changed during the save
        if row.in_memory and row.was_sole and copy is not None:
            # The opening stores the content in memory, where a member that differs may find it and build on it.
            is_write = self._rollout.outranks(copy, None, is_sole=True)
            copy = await self._save_opened(row, copy, sequence=copy.sequence + 1, is_write=is_write)
        return copy

    async def _merge(self, row: OpenRow, stored: StateCopy | None, held: StateCopy) -> StateCopy:
        """Save the copy in memory if its last write is the later one, and delete it there if no member needs it."""
        # With equal last writes, the copy in memory can have changes that were handed off without a checkpoint.
        copy = held if stored is None or self._context.store.precedence(held)[0] >= stored.last_write else stored
        is_blank = False
        if stored is not None and held.last_write > stored.last_write and not is_moved(held):
            is_blank = self._rollout.outranks(stored, held, is_sole=row.was_sole)
            if is_blank:
                self._rollout.report_blank(held.state_key, held.last_write[0].owner)
                copy = stored
        leaves_memory = not is_moved(held) and not row.in_memory
        if not (leaves_memory or is_blank) and (copy is stored or (stored is None and held.is_deleted)):
            return copy  # the row is right as it is, and a deleted key needs none
        if stored is None or copy.answers != stored.answers:
            # What was forgotten in memory has no receipt in the storage, and may be much younger than the row.
            copy = replace(copy, answers=CallAnswers.without_receipts(copy.answers))
            row.lease.idle_before = 0.0
        sequence = max(held.sequence, 0 if stored is None else stored.sequence) + 2  # the mark gets the one between
        # A node of release 0.3 copies the mark into memory with the reminders. Only that of the row counts.
        copy = replace(copy, reminders=split_mark(copy.reminders)[0], replicas=held.replicas)
        copy = await self._save_opened(row, copy, sequence=sequence, is_write=leaves_memory or is_blank)
        if leaves_memory:
            self._mark_moved(copy)
        return copy

    async def _save_opened(self, row: OpenRow, copy: StateCopy, *, sequence: int, is_write: bool) -> StateCopy:
        """Save the content with which a key is about to open. As a write, it wins over all earlier copies in memory."""
        lease = row.lease
        copy = replace(copy, fence=lease.fence, sequence=sequence, written=None if is_write else copy.last_write)
        if lease.records is not None:
            lease.records.begin_commit(copy.state)
        row.set_newest(copy)
        row.was_sole = not row.in_memory
        try:
            await self.client.save(row)
        except OwnershipLost as error:  # no handler has begun, so any call may be repeated
            raise StateUnavailable(error.reason, key=lease.state_key[1], owner=self._context.me) from None
        return copy

    def open(self, lease: Lease, claimed: Claimed) -> bool:
        """Open the key in memory, too, if it was claimed there. Either place can have seen a later fence."""
        row = self.rows[lease.state_key]
        if row.failure is None and row.in_memory and not self._memory.open(lease, claimed):
            return False
        return super().open(lease, claimed)

    # ------------------------------------------------------------------------------------- step 2: write to both places

    def _is_in_memory(self, row: OpenRow) -> bool:
        return row.owned in self._rollout.differing

    def _writes_to_memory(self, row: OpenRow) -> bool:
        if row.owned in self._rollout.differing:
            row.in_memory = True  # a member that differs may have joined since the key was opened
            return True
        return False

    async def _copy_to_commit(self, row: OpenRow, newest: Callable[[], Content]) -> StateCopy:
        if self._writes_to_memory(row):
            return await self._memory.commit(row.lease, newest)
        return self._next_copy(row, newest())

    def _copy_to_hand_off(self, row: OpenRow, content: Content) -> StateCopy | None:
        if not self._writes_to_memory(row):
            return self._next_copy(row, content)
        self._memory.hand_off(row.lease, content)
        return self._context.store.get(row.lease.state_key) or row.newest

    async def confirm(self, leases: Sequence[Lease], *, elapsed: Callable[[], float]) -> set[StateKey]:
        """Ask the members about keys that are in memory as well: a member that differs opens them without a take."""
        in_memory = [lease for lease in leases if (row := self.rows.get(lease.state_key)) and row.in_memory]
        return await self._memory.confirm(in_memory, elapsed=elapsed) if in_memory else set()

    def _forget(self, row: OpenRow) -> None:
        super()._forget(row)
        if row.in_memory or self._context.store.get(row.lease.state_key) is not None:
            self._memory.close(row.lease)

    def last_recorded_use(self, lease: Lease) -> float | None:
        """Return the last use in the copy in memory, if there is one."""
        return self._memory.last_recorded_use(lease)

    def record_use(self, lease: Lease, used_at: float) -> None:
        """Record the last use in the copy in memory, too."""
        super().record_use(lease, used_at)
        self._memory.record_use(lease, used_at)

    def follow_rings(self, lease: Lease) -> None:
        """Follow members of release 0.1, for the copy in memory."""
        if (row := self.rows.get(lease.state_key)) is not None and row.in_memory:
            self._memory.follow_rings(lease)

    # --------------------------------------------------------------------------------------------- step 3: leave memory

    async def leave_memory(self, row: OpenRow) -> bool:
        """Save an open key and mark it as moved in memory. Return False if the copy there is not of this lease."""
        lease = row.lease
        held = self._context.store.get(row.lease.state_key)
        if held is None or held.fence != lease.fence or row.newest is None or held.sequence > lease.sequence:
            return False  # only a new claim can compare that copy with the row
        # A checkpoint that waits for its replicas is only in memory. This save gets ahead of it, and has to contain it.
        last = held if held.sequence > row.newest.sequence else row.newest
        lease.sequence += 1  # for the mark
        row.set_newest(copy := self._next_copy(row, (last.state, last.answers, last.reminders)))
        row.in_memory = False
        await self.client.save(row)
        if self._writes_to_memory(row):  # a member with the old program has joined during the save
            self.client.save_soon(row)  # as shared
        else:
            self._mark_moved(copy)
            self._due_keys.restore(row)
        return True

    def _mark_moved(self, saved: StateCopy) -> None:
        """Store a deletion that wins over all copies in memory, and loses against the row with ``saved``."""
        mark = replace(
            saved,
            sequence=saved.sequence - 1,
            base=saved.sequence - 1,  # see `is_moved`; and no node reports earlier writes as overwritten
            state=NO_STATE,
            flags=flags_of(NO_STATE),
            answers=b"",
            reminders=(),
            used_at=self._context.boot_time(),
        )
        self._context.store.put(mark, share=math.inf)
        self._memory.transfer.touch(saved.state_key)
