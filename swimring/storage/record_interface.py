"""What a storage needs besides `Storage`, for programs with records, ``find_by`` or workflows.

The *content* of a row is the encoded state, and its *sequence* is a number that rises with each save. `RecordStorage`
adds records and entries.

A record may have an *end*, the time at which it expires. Records are filed not under the key but under its life. So a
deletion need not touch millions of records. It writes one, the head of that life, with an end that has passed, and
`RecordStorage.sweep_records` removes the others later. An import uses a head with an end in the future: it *stages* its
records under a new life, which is swept if the import never finishes.

Reads return one `Portion` at a time, so that none takes long. Its `Item.key` is always the key to which the item
belongs. The other fields depend on the method:

    method           place        value                      also
    read_records     the record   the record's value         ``ends_in``: seconds until it expires, or None
    read_lives       the life     the content of the row     ``ends_in`` of its first record, such as its head
    read_entries     the entry    the content of the row
    read_unindexed   the key      the content of the row     ``sequence`` of the row, for a `Reindex`

A `Span` is a range of places, with a limit on the items. `Existing` selects the rows of keys that are neither deleted
nor expired, and `Ended` those that have been deleted or unused for so long that they can be removed.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from swimring.state import RecordEdit, Span, StateKey

from .interface import Ended, Existing, Storage

PORTION_BYTES: Final = 256 * 1024
"""A portion for a caller ends with the item that reaches this sum. So with the largest state, it fits a message."""


class Item(NamedTuple):
    """One item of a `Portion`. Each method of `RecordStorage` says what the fields hold."""

    place: bytes
    key: bytes
    value: bytes | None
    ends_in: float | None = None
    sequence: int = 0


class Portion(NamedTuple):
    """Some items, in the order of their places."""

    items: Sequence[Item]
    after: bytes | None
    """The place behind which more may follow, or None at the end. A portion can be empty before the end."""


class Reindex(NamedTuple):
    """A request to write the entries of a row, if that still has this sequence."""

    key: StateKey
    sequence: int
    entries: Mapping[str, bytes | None]


@runtime_checkable
class RecordStorage(Storage, Protocol):
    """A `Storage` whose `save` writes `Save.records` and `Save.entries` together with the row, or not at all.

    A record has a life, a place in that life, a key and a value, and may have an end. A record at the empty place is
    the *head* of its life: when the head ends, the whole life does.

    An entry belongs to a key and an index, and is *current* until the row of its key is saved again or deleted.
    """

    async def prepare_records(self) -> None:
        """Create what the other methods need, if it is missing; raises as opening does."""
        ...

    async def read_records(self, service: str, life: bytes, span: Span, /) -> Portion:
        """Return the records of a life, with their values and ends."""
        ...

    async def count_records(self, service: str, life: bytes, after: bytes, /) -> tuple[int, bytes | None]:
        """Count some records of a life behind the place ``after``; also return the place behind which more follow."""
        ...

    # The content of a row names its present life. So the caller can find lives that no row names, and have them swept.
    async def read_lives(self, service: str, after: bytes | None, /) -> Portion:
        """Return the lives that have records, as places, with the key and the end of their first record.

        If that record has no end, the value is the content of the row at the same moment, or None without a row.
        """
        ...

    async def write_heads(self, service: str, lives: Mapping[bytes, bytes], ends_in: float, /) -> None:
        """Give lives a head. ``lives`` has the key of each."""
        ...

    async def stage_records(self, key: StateKey, life: bytes, edits: Sequence[RecordEdit], ends_in: float, /) -> bool:
        """Move the end of the head of ``life``, and write records without a save.

        Do neither, and return False, if the life has no head or that has ended.
        """
        ...

    async def sweep_records(self, service: str, /) -> int:
        """Delete some records that have ended, and return their number. A head is the last of its life."""
        ...

    # `Storage.purge` deletes those of the rows that ``ended`` still selects, and returns their number.
    async def purge_lives(self, lives: Mapping[StateKey, bytes], ended: Ended, /) -> int:
        """Do what `purge` does. With each row, delete its entries and end the life that ``lives`` names, if any."""
        ...

    async def read_entries(self, service: str, index: str, span: Span, existing: Existing, /) -> Portion:
        """Return the entries of an index, as places. A current one of an ``existing`` row has its content as value.

        The other entries have no value, or are left out.
        """
        ...

    # The index with the empty name feeds the view that shows states to SQL queries. Its entry is None only if the state
    # could not be read, or if release 0.4 has left it out because one field failed. Such a row is indexed again.
    async def read_unindexed(self, service: str, indexes: Collection[str], after: bytes | None, /) -> Portion:
        """Return key, sequence and content of the rows with a state that lack a current entry in one of ``indexes``.

        In the index with the empty name, an entry of None counts as lacking.
        """
        ...

    async def write_entries(self, writes: Sequence[Reindex], /) -> None:
        """Write entries, and change no row."""
        ...

    async def drop_entries(self, service: str, after: bytes | None, /) -> bytes | None:
        """Delete the entries that are not current of some keys behind ``after``; return the next ``after``, or None."""
        ...
