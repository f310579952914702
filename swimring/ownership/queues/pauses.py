"""The *pause* of a queue, which lasts from ``pause()`` to ``resume()``.

    letters.of(request).pause()

Both are edits, so they raise a counter of the key's records, which is odd during a pause. It is written, undone and
deleted with the records. Each commit then makes the queue's reminder agree with it:

    counter    the reminder is due
    none       at its own time. No program has paused this queue
    odd        a century behind its own time. It exists also while no record waits, so the key does not expire
    even       at its own time again

So whatever else chooses a due time, be it a failure, `Later` or an operator, need not know of pauses. And release 0.18,
which keeps due times but no new field, leaves the queue paused, and loses no time that `Later` has chosen.

Invariant: no record begins while the last write has an odd counter.

A node of 0.18 changes the due time without the counter. So when a key opens, its reminder decides: see `read_pauses`.
"""

from typing import Any, Final

from swimring._internal.value_class import replace
from swimring.ownership.leases.lease import Lease
from swimring.service import OwnedKeys
from swimring.state import Reminders, StoredReminder
from swimring.state.consumers import PAUSED_BEYOND, PAUSES, Progress, is_paused, progress_of

_CENTURY: Final = 2 * PAUSED_BEYOND
_ROUNDING: Final = 1e-5
"""Seconds. Adding a century to a time and taking it away again changes it by less."""


def paused(reminder: StoredReminder, *, now: float) -> StoredReminder:
    """Return the reminder of a queue that is paused.

    It is deferred too, so that release 0.18 does not report its wait. One that has failed is reported in any case, and
    keeps whether it waits for a retry or for a `Later`.
    """
    if is_paused(reminder, now=now):
        return reminder
    progress = progress_of(reminder) or Progress()
    is_deferred = progress.is_deferred or not reminder.failures
    return replace(reminder, due=reminder.due + _CENTURY, data=progress._replace(is_deferred=is_deferred).to_data())


def resumed(reminder: StoredReminder, *, now: float) -> StoredReminder:
    """Return the reminder of a queue that is not paused."""
    if not is_paused(reminder, now=now):
        return reminder
    progress = progress_of(reminder) or Progress()
    due = reminder.due - _CENTURY
    if due > now + PAUSED_BEYOND:  # ``own.remind`` of release 0.18 has chosen that time
        due = now
    if not progress.is_open:  # else its round goes on, and has to recognise the time
        due = max(due, now)
    is_deferred = progress.is_deferred and due > now and not reminder.is_parked
    return replace(reminder, due=due, data=progress._replace(is_deferred=is_deferred).to_data())


def has_own_time(current: StoredReminder, begun: StoredReminder) -> bool:
    """Return whether only pauses have changed the due time of a reminder since its round has ``begun``."""
    shift = current.due - begun.due
    return abs(shift) < _ROUNDING or abs(shift - _CENTURY) < _ROUNDING


def read_pauses(lease: Lease, owned: OwnedKeys[Any], stored: Reminders) -> None:
    """Let the counters agree with the ``stored`` reminders of a key that has just been opened or imported."""
    records = lease.records
    if records is None:
        return
    for name in owned._consumed:  # noqa: SLF001 - hidden only from users
        count = records.log.last.last_ids.get(PAUSES + name)
        if count is None:
            continue
        now = records.context.boot_time()
        if count % 2 != any(reminder.name == name and is_paused(reminder, now=now) for reminder in stored):
            records.log.count_to(PAUSES + name, count + 1)
            records.log.write(deletes=False)
