"""An index from which a node lists the keys of one service, page by page.

A listing asks all nodes for their keys in one order, that of the hash ring. The *sort key* of a key is its position on
the ring (8 bytes) followed by the key, so no two keys share one.

The copy of a key can move between nodes while a page is read, and the key would then be missed:

    the listing asks A        A does not have the key yet
    B sends the copy to A, and drops its own
    the listing asks B        B does not have the key any more

So the index also remembers the copies that were dropped, and counts them. The listing notes that count, the *cursor*,
at the start of a page. A node then also reports all that it has dropped since that cursor.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from swimring.errors import RemoteProtocolError

from .copies import StateCopy, Version, read_version, version_to_wire

MAX_DROPPED: Final = 65_536
"""Dropped copies that an index remembers. A page with an older cursor begins again."""
_KEYS_IN_RANGE: Final = 64
"""About so many keys share one set, which is sorted each time that it is read."""
_MAX_RANGES: Final = 65_536
_POSITION_BYTES: Final = 8
_POSITION_BITS: Final = 8 * _POSITION_BYTES


def to_sort_key(position: int, key: bytes) -> bytes:
    """Return the sort key of a key with this position on the circle."""
    return position.to_bytes(_POSITION_BYTES, "big") + key


def key_at(sort_key: bytes) -> bytes:
    """Return the key of a sort key."""
    return sort_key[_POSITION_BYTES:]


class KeyEntry(NamedTuple):
    """The copy of a key as one node names it. Of the entries of several nodes, the greatest is valid."""

    last_write: Version
    """The version of its last checkpoint or deletion."""
    is_held: bool
    """Whether the node still holds it; else it has dropped it since the start of the page."""
    is_deleted: bool
    """Whether it is a tombstone."""
    # A *start* is a workflow run that the key has requested and that has not begun. It outlasts the key's deletion.
    has_starts: bool = False
    """Whether it is a tombstone in which starts of runs wait."""

    @classmethod
    def of(cls, copy: StateCopy, *, is_held: bool) -> KeyEntry:
        """Describe ``copy``."""
        return cls(copy.last_write, is_held, copy.is_deleted, copy.is_deleted and bool(copy.reminders))

    def to_wire(self, sort_key: bytes) -> list[Any]:
        """Return the form that `read_entry` reads."""
        # The last item is there only if it is true.
        return [sort_key, *version_to_wire(self.last_write), self.is_held, self.is_deleted, *[True] * self.has_starts]


def read_entry(record: object) -> tuple[bytes, KeyEntry]:
    """Read the sort key of a key and its entry from another node.

    Raises:
        RemoteProtocolError: ``record`` is malformed.
    """
    match record:
        case [bytes(sort_key), number, owner, sequence, bool(is_held), bool(is_deleted), *more]:
            return sort_key, KeyEntry(read_version(number, owner, sequence), is_held, is_deleted, more[:1] == [True])
    raise RemoteProtocolError("malformed key in a listing")


class KeyIndex:
    """The held keys of one service in ranges of the circle. A range is sorted when it is read."""

    def __init__(self, service: str, *, position: Callable[[bytes], int], expected: int, cursor: int) -> None:
        """Start empty.

        Args:
            service: the name of the service.
            position: returns the position of a key on the circle.
            expected: about how many keys there will be.
            cursor: a number above all cursors of earlier indexes of this node.
        """
        self.service: Final = service
        self._position = position
        # The first bits of a position select its range. So their number is the power of two that gives enough ranges.
        self._bits = (min(max(1, expected // _KEYS_IN_RANGE), _MAX_RANGES) - 1).bit_length()
        self._ranges: list[set[bytes]] = [set() for _ in range(1 << self._bits)]
        self._dropped: deque[tuple[bytes, KeyEntry]] = deque(maxlen=MAX_DROPPED)
        self._first_cursor = cursor
        self.cursor = cursor
        """The present moment for `dropped_since`: grows with each dropped copy."""

    def follow(self, before: StateCopy | None, after: StateCopy | None) -> None:
        """Apply a change of a copy: see `ReplicaStore.observe`."""
        # Only a copy that was dropped (no `after`) or created (no `before`) matters here.
        if after is None and before is not None and before.state_key[0] == self.service:
            key = before.state_key[1]
            position = self._position(key)
            self._ranges[self._range_of(position)].discard(key)
            self._dropped.append((to_sort_key(position, key), KeyEntry.of(before, is_held=False)))
            self.cursor += 1
        elif before is None and after is not None and after.state_key[0] == self.service:
            self.add(after.state_key[1])

    def add(self, key: bytes) -> None:
        """Add a held key."""
        self._ranges[self._range_of(self._position(key))].add(key)

    def _range_of(self, position: int) -> int:
        return position >> (_POSITION_BITS - self._bits)

    def sort_keys_after(self, after: bytes) -> Iterator[Sequence[bytes]]:
        """Yield the sort keys above ``after`` in order, one range at a time. Keys may change between two ranges."""
        first = self._range_of(int.from_bytes(after[:_POSITION_BYTES], "big"))
        for keys in islice(self._ranges, first, None):
            sort_keys = sorted([to_sort_key(self._position(key), key) for key in keys])
            yield [sort_key for sort_key in sort_keys if sort_key > after]

    def dropped_since(self, cursor: int) -> dict[bytes, KeyEntry] | None:
        """Return by sort key the last copies that were dropped since `cursor` had this value; None if unknown."""
        count = self.cursor - cursor
        if cursor < self._first_cursor or not 0 <= count <= len(self._dropped):
            return None
        return dict(islice(self._dropped, len(self._dropped) - count, None))
