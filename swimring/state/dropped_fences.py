"""Remembers the fences of keys whose copies this node has passed on to another node and then deleted.

A node refuses a copy of a state that has a lower fence than the highest one that it knows for that key. So it needs
that fence also after it has deleted its own copy:

    this node has a copy with fence 7, sends it to the next holder, and deletes it
    a delayed message brings a copy with fence 6
    without the remembered 7, this node would store that outdated state

The fence also names the last owner, where the next owner looks for the newest state.

`ReplicaStore` has a bounded table for such fences, its *promises*. But a node that is drained deletes 65,536 copies in
less than a second. In that table, their fences would push out those that new owners have just announced. So the fences
of copies that move in bulk are kept here. They are *packed*: bytes that compare as the fences do.
"""

from collections.abc import Callable, Collection
from typing import Final

from swimring.identity import Fence

from .copies import NO_FENCE, StateKey
from .packed_copies import PackedCopies, pack_fence, unpack_fence

GENERATION: Final = 65_536
"""The fences of at least so many of the last dropped copies are remembered, and of at most about twice as many."""


class DroppedFences:
    """A bounded map from service and key to a packed fence.

    It has two halves, the *generations*. New fences go into the newer one. When that is full, the older one is
    forgotten as a whole, which is far cheaper than to keep the order of single entries.
    """

    def __init__(self, *, on_forgotten: Callable[[Fence], object], absurd_from: int) -> None:
        """Begin empty.

        Args:
            on_forgotten: gets the greatest forgotten fence of each service, so that later fences can exceed it.
            absurd_from: no clock gives a fence number this high. Such a fence is not reported, since few could pass it.
        """
        self._on_forgotten = on_forgotten
        self._absurd = pack_fence(Fence(absurd_from, ""))
        self._newer: dict[str, dict[bytes, bytes]] = {}
        self._older: dict[str, dict[bytes, bytes]] = {}
        self._added = 0
        """The number of fences that were added to `_newer`."""

    def add(self, copies: PackedCopies) -> None:
        """Remember the fences of these copies."""
        if self._added >= GENERATION:
            self._forget_older()
        self._newer.setdefault(copies.service, {}).update(zip(copies.keys, copies.fences(), strict=True))
        self._added += len(copies)

    def _forget_older(self) -> None:
        for table in self._older.values():
            plausible = filter(self._absurd.__gt__, table.values())  # those below `_absurd`, without a loop in Python
            greatest = max(plausible, default=None)
            if greatest is not None:
                self._on_forgotten(unpack_fence(greatest))
        self._older = self._newer
        self._newer = {}
        self._added = 0

    def get(self, state_key: StateKey) -> Fence:
        """Return the fence of that key; `NO_FENCE` if none is remembered."""
        service, key = state_key
        for generation in (self._newer, self._older):
            if service in generation and key in generation[service]:
                return unpack_fence(generation[service][key])
        return NO_FENCE

    def get_many(self, service: str, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the packed fences of those ``keys`` that have one."""
        return {key: table[key] for table in self._tables(service) for key in filter(table.__contains__, keys)}

    def remove(self, service: str, keys: Collection[bytes]) -> None:
        """Forget the fences of keys that have a copy again. So no key is in both generations."""
        for table in self._tables(service):
            for key in filter(table.__contains__, keys):
                del table[key]

    def _tables(self, service: str) -> list[dict[bytes, bytes]]:
        """Return the fences of ``service`` by key, in one table for each generation that has any."""
        return [generation[service] for generation in (self._newer, self._older) if service in generation]
