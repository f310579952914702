"""Reserved rows: how a node tells from a row that a reminder of its key may be running at another node.

Both sides of a network partition serve a durable key, by taking its row in the database from each other. If each side
ran a reminder that it finds due, a long job would begin anew at each take, and never end. So while the handler of a
reminder runs (an attempt), its owner saves the row every few seconds, with a due time that lies `ATTEMPT_LASTS` ahead.
Such a row is *reserved*:

    in the content     the reminder was due at 12:00:00, and an attempt has begun
    in the column      the row is due at 12:07:30, because its last save was at 12:07:00

A scan finds the row only when the saves have stopped. A call may take it earlier, and then its reminders wait until
the reservation ends. No column stores a reservation: it shows in the difference between these two times.

A reminder's count ``lost`` is raised before each attempt, and taken back after it, so it counts the attempts in which
the node has died. After three of them the reminder is parked.

This file only judges rows. The stages of a reservation:

    made        `StorageClient._to_save` reserves the row in each save while a reminder that is not parked has ``lost``
                above 0. A handler that sets its reminder anew resets that count, and may go on. So a save also
                reserves the row while ``row.runs_reminder`` is set, which `Attempt.run` does around the handler
    renewed     `../durable_keys.py` saves the row about three times in each `ATTEMPT_LASTS`
    freed       the first save after the attempt has the true due time. If no write ends the attempt, the backend's
                ``end_reminders`` makes that save
    respected   a node that takes the row keeps the end of the reservation in ``row.reminders_from``, and runs no
                reminder before it. Its own saves pass that time on, and do not extend it
    run out     the owner has died, or has lost the row, and the time in the column has come

`ATTEMPT_LASTS` is thus the length of a reservation, and no limit for a handler. A copy is the decoded content of a row.
Its ``used_at`` is the time of the row's last save, and its ``last_write`` has the fence that names the saving node.
"""

from dataclasses import replace
from typing import Any, Final, NamedTuple

from swimring.identity import Fence
from swimring.ownership.leases.context import Context
from swimring.service import OwnedKeys
from swimring.state import MAX_LOST, StateCopy, StateKey, StoredReminder, next_reminder

from .storage_client import ATTEMPT_LASTS, OpenRow

TOLERANCE: Final = 1.0
"""Seconds by which a row may be due before or after its first reminder, because statements take time."""
LONGEST_RESERVATION: Final = 2 * ATTEMPT_LASTS
"""Seconds after its save for which a row can be reserved, with a margin for late statements."""


class _FailedLease(NamedTuple):
    """A lease of this node that has ended without a last save, which would have freed its row."""

    fence: Fence
    reserved_until: float


class Reservations:
    """Judges the rows that this node reads. In each method, ``due`` is the time in the row's column."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._failed: dict[StateKey, _FailedLease] = {}

    async def may_run_elsewhere(self, copy: StateCopy, *, due: float) -> bool:
        """Return whether a reminder in ``copy`` may still be running at the owner that has saved it."""
        if not _looks_reserved(copy, due=due):
            return False
        writer_fence, _ = copy.last_write
        return not await self._context.peers.has_ended(writer_fence)

    async def defer_running_attempt(self, row: OpenRow, copy: StateCopy, *, due: float) -> StateCopy:
        """Let the reminders of a row that was taken wait for the end of its reservation; return the copy to open.

        The *writer* is the node that has last saved the row. The first line that applies decides:

            the writer                             the reminders    its attempt counts as lost
            has left no reservation, or has ended  do not wait      yes, if one had begun
            is silent                              wait             yes
            has only passed on a reservation       wait             yes: the count is that of an earlier owner
            answers, and has reserved the row      wait             no

        They never wait for a lease of this very node that has failed, since its attempt has ended with it.
        """
        if not await self.may_run_elsewhere(copy, due=due):
            return copy
        writer_fence, _ = copy.last_write
        if not self.has_failed_here(copy.state_key, writer_fence):
            row.hold_reminders(until=due)  # the attempt goes on over there, until its next save is refused
        # The copy counts the attempt as lost, and three of those park the reminder. Take that back only if the attempt
        # has surely not ended its node.
        if self._context.peers.is_silent(writer_fence.owner):
            return copy  # this very attempt may be what blocks that node
        # A save that reserves puts the column `ATTEMPT_LASTS` ahead. One that passes a reservation on keeps its end.
        writer_has_reserved = abs(due - copy.used_at - ATTEMPT_LASTS) <= TOLERANCE
        if not writer_has_reserved:
            return copy  # the writer has only passed on the reservation and the count of an earlier owner
        # The copy does not show which reminder runs. Any other with lost attempts is merely parked one attempt later.
        return replace(copy, reminders=tuple(_not_lost(reminder, row.owned) for reminder in copy.reminders))

    # ----------------------------------------------------------------------------------- reservations of this very node

    def note_closed(self, row: OpenRow) -> None:
        """Remember a lease that has failed, as in an outage of the database: nothing runs under its reservation."""
        now = self._context.boot_time()
        has_reminders = any(copy is not None and copy.reminders for copy in (row.saved, row.newest))
        was_waiting = now < row.reminders_from  # then the reservation is that of an earlier owner, and still counts
        if row.failure is not None and has_reminders and not was_waiting:
            self._failed[row.lease.state_key] = _FailedLease(row.lease.fence, now + ATTEMPT_LASTS)

    def has_failed_here(self, state_key: StateKey, fence: Fence) -> bool:
        """Return whether the lease with that fence has failed on this node, so that its attempt has ended.

        Any other fence of this node may be that of a key whose reminder is simply not due yet.
        """
        return state_key in self._failed and self._failed[state_key].fence == fence

    @property
    def has_failed_leases(self) -> bool:
        """Whether failed leases of this node may have left rows reserved."""
        return bool(self._failed)

    def forget_ended(self) -> None:
        """Forget the failed leases whose reservations have run out."""
        now = self._context.boot_time()
        self._failed = {state_key: lease for state_key, lease in self._failed.items() if now < lease.reserved_until}


def _looks_reserved(copy: StateCopy, *, due: float) -> bool:
    """Return whether the row of ``copy`` may be reserved. A wrong True delays a reminder; a wrong False repeats it."""
    first = next_reminder(copy.reminders)
    if first is None:
        return False
    if due > copy.used_at + LONGEST_RESERVATION:
        return False  # a far time also differs from the first reminder if the database has cut or rounded it
    if abs(due - first.due) > TOLERANCE:
        return True
    return any(reminder.lost for reminder in copy.reminders)  # the times agree by chance, and an attempt has begun


def _not_lost(reminder: StoredReminder, owned: OwnedKeys[Any]) -> StoredReminder:
    """Return ``reminder`` with its running attempt no longer counted as lost."""
    # The request for a workflow run is never parked. Release 0.5 counts its lost attempts without a limit, so it would
    # look like one that was.
    if owned._kinds[reminder.name].outlasts_deletion:  # noqa: SLF001 - hidden only from users
        reminder = replace(reminder, lost=min(reminder.lost, MAX_LOST))
    return reminder.release()
