"""What an operator does to a stuck queue: run its consumer at once, or drop a record. No round runs meanwhile."""

from typing import Any

from swimring.errors import InvalidRequest
from swimring.ownership.leases.lease import Lease
from swimring.service import OwnedKeys
from swimring.state import Reminders, StoredReminder, replace_reminder
from swimring.state.consumers import Progress, progress_of, retried


def check_retry(owned: OwnedKeys[Any], reminders: Reminders, name: str, record: int | None) -> None:
    """Raise `InvalidRequest` unless records ``name`` wait for a consumer, and ``record`` among them if it is given."""
    if not owned._kinds[name].has_lane:  # noqa: SLF001 - hidden only from users
        others = ", ".join(owned._consumed) or "none"  # noqa: SLF001
        raise InvalidRequest(f"the program has no consumer of records {name!r} for this key; its queues: {others}")
    progress = next((progress_of(reminder) for reminder in reminders if reminder.name == name), None)
    if progress is None or not progress.waiting:
        raise InvalidRequest(f"no record of {name!r} waits for its consumer")
    if record is not None and not progress.done < record <= progress.last:
        waiting = f"{progress.done + 1} to {progress.last}"
        raise InvalidRequest(f"record {record} of {name!r} does not wait for its consumer; {waiting} do")


def with_retry(
    lease: Lease, reminders: Reminders, name: str, record: int | None, *, anew: bool, now: float
) -> tuple[Reminders, bool]:
    """Return the reminders with a consumer that is due, and whether the next commit deletes ``record``.

    The consumer may have finished that record while its key closed. Then the record stays.
    """
    old = next((reminder for reminder in reminders if reminder.name == name), None)
    progress = None if old is None else progress_of(old)
    if old is None or progress is None:
        return reminders, False
    if record is not None and progress.done < record <= progress.last:
        return replace_reminder(reminders, name, old.id, _drop_record(lease, old, record)), True
    return replace_reminder(reminders, name, old.id, retried(old, now=now, anew=anew)), False


def _drop_record(lease: Lease, reminder: StoredReminder, number: int) -> StoredReminder:
    """Delete a waiting record in the next commit of an operator's ``lease``; return its consumer's reminder for that.

    The other records of a batch keep their failures. A wait that the program has chosen goes on.
    """
    records = lease.records
    assert records is not None
    records.log.edit(reminder.name, number, None)
    records.log.write(deletes=False)
    if (progress_of(reminder) or Progress()).is_deferred:
        return reminder
    return retried(reminder, now=records.context.boot_time())
