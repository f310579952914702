"""Records in its row that a durable key is read, so that a deploy can add or lower ``forget_after``.

A key expires by the last use in its row, and only a save sets that. Without further saves, a link that was written
last year and is read daily would expire as soon as a deploy gives it a TTL of a month.

Invariant: while the storage takes saves, the last use in a row is at most an hour before the last answer of its key.

So the first use in each hour saves the row, unless a write has. Every key has its own beginning of the hour. Otherwise
all keys of one import would be saved at the same moment, an hour later.
"""

import zlib
from typing import Final

from swimring.state import delays_expiry

from .storage_client import OpenRow, StorageClient

_HOUR: Final = 3_600.0
_LEAST_PAUSE: Final = 60.0
"""Seconds after a save, or the attempt of one, in which no use is recorded, even if the key's next hour begins."""


def record_hourly_use(row: OpenRow, client: StorageClient, *, now: float) -> None:
    """Save ``row`` in the background if it has no use of this hour. Call it again from ``row.use_due`` on."""
    row.put_off_use(until=now + _LEAST_PAUSE)
    if not _needs_hourly_use(row):
        return
    due = max(_next_hour(row), row.saved_at + _LEAST_PAUSE)
    if now < due:
        row.put_off_use(until=due)
    elif not row.is_saving and client.failure is None:
        client.save_use(row)


def _needs_hourly_use(row: OpenRow) -> bool:
    if not row.has_row or row.newest is None or row.newest.is_deleted:
        return False
    if delays_expiry(row.newest.reminders):  # the end of the last one saves the row, and each save would delay them
        return False
    return row.owned.limits.grace / 2 > _HOUR  # under a shorter TTL, `is_use_late` has it saved more often


def _next_hour(row: OpenRow) -> float:
    """Return the first beginning of the key's hour after the last save, by the boot clock."""
    _service, key = row.lease.state_key
    offset = _HOUR * zlib.crc32(key) / 2**32
    return row.saved_at + _HOUR - (row.saved_at - offset) % _HOUR
