"""Durable keys: the state of a key is a row of a database, which also decides whether its owner may still answer.

- **Open.** `DurableBackend` puts a new fence into the row, and reads it.
- **Commit.** A checkpoint is a save on the condition that the row still has that fence.
- **Confirm.** An answer leaves after a statement that was sent during its call has found that fence.
- **Close.** A lease ends when its last save has a result. A closed key takes no memory.

`StorageClient` sends the statements of all keys in batches. `DueKeys` opens closed keys for their reminders. While
``durable`` is turned on, `Rollout` compares the declarations of the members, and `RolloutBackend` also uses the copies
in memory. `DurableKeys` has the other background work.
docs/spec/durable.md has the rules.
"""

from .announcement import Announcement, announce_storage, announces, check_members, checksum_of_index, durable_keys_of
from .due_pages import Share
from .durable_keys import DurableKeys
from .index_passes import IndexPasses
from .record_transfer import RecordTransfer, receipts_of
from .storage_client import StatementStatistics, StorageStatistics

__all__ = [
    "Announcement",
    "DurableKeys",
    "IndexPasses",
    "RecordTransfer",
    "Share",
    "StatementStatistics",
    "StorageStatistics",
    "announce_storage",
    "announces",
    "check_members",
    "checksum_of_index",
    "durable_keys_of",
    "receipts_of",
]
