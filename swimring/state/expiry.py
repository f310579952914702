"""Keeps a list of the deleted keys among the copies of states that a node holds.

A deleted key leaves a tombstone. Without it, an older copy on another node would bring the key back.
`swimring.ownership.expiry` removes tombstones when that danger is over. This list spares it a search through all
copies.
"""

from collections.abc import Iterator

from .copies import StateCopy, StateKey
from .replica_store import ReplicaStore


class Tombstones:
    """The keys whose copies in a `ReplicaStore` are tombstones, and the memory that these take."""

    def __init__(self, store: ReplicaStore) -> None:
        """Follow ``store``, which is empty."""
        self._keys: dict[StateKey, None] = {}
        self.size = 0
        """Bytes."""
        store.observe(self._on_change, sees_parcels=lambda _service: False)

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[StateKey]:
        return iter(list(self._keys))

    def _on_change(self, before: StateCopy | None, after: StateCopy | None) -> None:
        if before is not None and before.is_deleted:
            del self._keys[before.state_key]
            self.size -= before.cost
        if after is not None and after.is_deleted:
            self._keys[after.state_key] = None
            self.size += after.cost
