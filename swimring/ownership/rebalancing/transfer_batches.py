"""The batches of keys whose stored states (copies) are being sent to other nodes, and the confirmations they await."""

from typing import Final

import trio

from swimring.ring import HashRing
from swimring.state import StateCopy, StateKey


class Batch:
    """Keys that are transferred together.

    A batch lets go of each copy at its confirmation. The store then drops the copy, and gives its capacity to other
    copies and to open keys. So a list of all copies of a batch would hold memory that no bound counts.
    """

    def __init__(self, state_keys: list[StateKey]) -> None:
        self.state_keys: Final = state_keys
        self.parts: Final[dict[str, dict[StateKey, StateCopy]]] = {}
        """For each node, the copies that it has yet to confirm, as they were at the start of the batch."""
        self.unconfirmed: Final[dict[StateKey, list[str]]] = {}
        """For each key that is not done, the nodes that should keep it and have not confirmed that they do."""
        self.without_capacity: Final[set[StateKey]] = set()
        """The keys whose copies a full node has refused."""
        self.rings: Final[dict[str, HashRing]] = {}
        """For each service, the ring that named these nodes."""
        self.has_begun = False
        """Whether the sending to any node has begun, after its wait behind earlier requests to that node."""
        self.scope: Final = trio.CancelScope()
        """Cancelled when the nodes that should get the copies have changed."""
        self.ended: Final = trio.Event()

    def add(self, copy: StateCopy, targets: tuple[str, ...]) -> None:
        """Add a copy to the parts of the nodes that have to confirm it."""
        for name in targets:
            self.parts.setdefault(name, {})[copy.state_key] = copy
            self.unconfirmed.setdefault(copy.state_key, []).append(name)

    def confirm(self, state_key: StateKey, name: str) -> bool:
        """Record the confirmation of one node; return whether it was the last for that key."""
        del self.parts[name][state_key]
        names = self.unconfirmed[state_key]
        names.remove(name)
        if not names:
            del self.unconfirmed[state_key]
        return not names

    def lacking(self, name: str, copies: list[StateCopy]) -> list[StateCopy]:
        """Return those of ``copies`` that a node has yet to confirm."""
        return [copy for copy in copies if copy.state_key in self.parts[name]]


class BatchesInFlight:
    """The batches that have not ended.

    Invariant: a key is in at most one of them, or each would send its copy. A key that becomes due again meanwhile is
    held back until its batch ends.
    """

    def __init__(self) -> None:
        self.batches: Final[list[Batch]] = []
        self._state_keys: set[StateKey] = set()
        self._held_back: set[StateKey] = set()

    @property
    def keys_left(self) -> int:
        """Number of keys that lack a confirmation, and of those that are held back."""
        return sum(len(batch.unconfirmed) for batch in self.batches) + len(self._held_back)

    def begin(self, due: list[StateKey]) -> Batch:
        """Return a batch of the ``due`` keys that are in no other."""
        self._held_back.update(self._state_keys.intersection(due))
        batch = Batch([state_key for state_key in due if state_key not in self._state_keys])
        self._state_keys.update(batch.state_keys)
        self.batches.append(batch)
        return batch

    def end(self, batch: Batch) -> list[StateKey]:
        """End a batch; return those of its keys that were held back."""
        due_again = [state_key for state_key in batch.state_keys if state_key in self._held_back]
        self._held_back.difference_update(due_again)
        self._state_keys.difference_update(batch.state_keys)
        self.batches.remove(batch)
        batch.ended.set()
        return due_again

    async def wait_ended(self) -> None:
        """Wait for the batches that are in flight at this moment."""
        for batch in tuple(self.batches):
            await batch.ended.wait()
