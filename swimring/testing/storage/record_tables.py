"""The records and the entries of the simulated database, by the rules of `swimring.storage.RecordStorage`."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Final, NamedTuple

from swimring.state import HEAD
from swimring.storage import PAGE_ROWS, PORTION_BYTES, Item, Portion

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from swimring.state import RecordEdit, Span, StateKey

_NO_ENTRY: Final = (None, None)


class StoredRecord(NamedTuple):
    """One row of the table of records."""

    key: bytes
    value: bytes
    ends: float | None


class RecordTables:
    """Two tables beside the rows of a `SimulatedDatabase`.

    Attributes:
        records: by service and life, then by place.
        entries: by service and index, then by key: the stamp of the row, and the entry.
    """

    def __init__(self, now: Callable[[], float], stamp: Callable[[StateKey], object]) -> None:
        """``stamp`` returns something that each save of a row changes, or None without a row."""
        self.records: dict[tuple[str, bytes], dict[bytes, StoredRecord]] = {}
        self.entries: dict[tuple[str, str], dict[bytes, tuple[object, bytes | None]]] = {}
        self._now, self._stamp = now, stamp

    def write_records(self, key: StateKey, edits: Iterable[RecordEdit]) -> None:
        """Put and delete records."""
        for life, place, value, ends_in in edits:
            if value is None:
                self._delete(key[0], life, place)
            else:
                ends = None if ends_in is None else self._now() + ends_in
                self.records.setdefault((key[0], life), {})[place] = StoredRecord(key[1], value, ends)

    def _delete(self, service: str, life: bytes, place: bytes) -> None:
        records = self.records.get((service, life), {})
        if records.pop(place, None) and not records:
            del self.records[service, life]

    def items(self, service: str, life: bytes) -> list[Item]:
        """Return the records of a life."""
        return [
            Item(place, key, value, None if ends is None else ends - self._now())
            for place, (key, value, ends) in self.records.get((service, life), {}).items()
        ]

    def is_claimed(self, service: str, life: bytes) -> bool:
        """Return whether a life has a head that has not ended."""
        head = self.records.get((service, life), {}).get(HEAD)
        return head is not None and not self._has_ended(head)

    def _has_ended(self, record: StoredRecord) -> bool:
        return record.ends is not None and record.ends <= self._now()

    def sweep(self, service: str) -> int:
        """Delete some records that have ended, a head behind the others of its life; return their number."""
        ended = (
            (life, place)
            for (of, life), records in self.records.items()
            if of == service
            for place in sorted(records, reverse=True)
            if self._has_ended(records[place]) or (HEAD in records and self._has_ended(records[HEAD]))
        )
        some = list(itertools.islice(ended, PAGE_ROWS))
        for life, place in some:
            self._delete(service, life, place)
        return len(some)

    def write_entries(self, key: StateKey, entries: Mapping[str, bytes | None]) -> None:
        """Write the entries of a row as it is."""
        for index, entry in entries.items():
            self.entries.setdefault((key[0], index), {})[key[1]] = self._stamp(key), entry

    def is_current(self, index: str, key: StateKey) -> bool:
        """Return whether a row has an entry that was written for its last save."""
        stamp = self.entries.get((key[0], index), {}).get(key[1], _NO_ENTRY)[0]
        return stamp is not None and stamp == self._stamp(key)

    def drop_entries(self, service: str, key: bytes | None = None) -> None:
        """Delete the entries that are not current, of one key or of all."""
        for (of, index), entries in self.entries.items():
            for one in [*entries] if key is None else [key]:
                if of == service and not self.is_current(index, (service, one)):
                    entries.pop(one, None)


def portion_of(items: Iterable[Item], span: Span) -> Portion:
    """Return the first ``items`` of ``span``, as many as one statement returns."""
    found, size = [], 0
    within = (item for item in items if span.first <= item.place < span.end)
    for item in sorted(within, key=lambda item: item.place, reverse=span.reverse):
        found.append(item)
        size += len(item.place) + len(item.key) + len(item.value or b"")
        if len(found) == span.limit or size >= PORTION_BYTES:
            return Portion(found, item.place)
    return Portion(found, None)
