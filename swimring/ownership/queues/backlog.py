"""The records of one queue, as its consumer meets them: it reads those behind the cursor, and moves the cursor on.

Handlers of the key may delete a record after it was read. The log of edits shows that, so the backlog follows the log
from the point of its read, and no record is read twice.

Nothing here writes or commits. An edit joins the next write of the key, which the caller makes.
"""

import hashlib
import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from swimring._internal.private_hooks import RECORDS_TAKEN, notify_from_handler
from swimring._internal.version import PROTOCOL_19
from swimring.codec import encode_unchecked, noting_drawn
from swimring.errors import LocalProtocolError
from swimring.ownership.activation.activation import Activation
from swimring.ownership.leases.open_records import OpenRecords
from swimring.service.keys.links import Link, delete_links, read_link, span_of_links
from swimring.state import Point, Span, read_place, span_of
from swimring.state.consumers import DONE, LINKS, PAUSES
from swimring.state.stamps import UNIQUE_SIZE, Stamp, split_stamp, with_stamp

from .retention import note_passed

BATCH_BYTES: Final = 256 * 1024
"""A read ends with the record that reaches this sum, so a batch fits into a call."""


class Waiting(NamedTuple):
    """A record behind the cursor."""

    id: int
    stamp: Stamp
    value: bytes
    place: bytes


class Backlog:
    """The records of one queue of an open key."""

    def __init__(self, key: Activation, name: str) -> None:
        """``name`` is that of the records, which have a consumer."""
        key.open_records()
        assert key.lease.records is not None
        self.name: Final = name
        self.records: Final[OpenRecords] = key.lease.records
        self.declared: Final = key.owned.record_kinds[name]
        assert self.declared.consumer is not None
        self.consumer: Final = self.declared.consumer
        self._key = key.key
        self._state_key = key.state_key
        self._cursor = DONE + name
        self._read: dict[bytes, Waiting] = {}
        """By their places, the records of the last read, without those that were deleted since."""
        self._followed_to: Point | None = None
        """The point of the log up to which `_read` follows the deletions; None unless the last read has records."""
        self.links: Sequence[Link] = ()
        """Those of the last read."""
        self._linked: list[str] | None = None
        """The origins of the last records that the handler got of that read."""

    @property
    def done(self) -> int:
        """The cursor, as the last write has it."""
        return self.records.log.written.last_ids.get(self._cursor, 0)

    @property
    def last(self) -> int:
        """The id of the last record, as the last write has it."""
        return self.records.log.written.last_ids.get(self.name, 0)

    @property
    def is_paused(self) -> bool:
        """Whether the last write has paused the queue."""
        return self.records.log.written.last_ids.get(PAUSES + self.name, 0) % 2 == 1

    @property
    def done_committed(self) -> int:
        """The cursor of the last commit."""
        return self.records.acknowledged.last_ids.get(DONE + self.name, 0)

    @property
    def last_committed(self) -> int:
        """The id of the last record that would survive a crash."""
        return self.records.log.committed.last_ids.get(self.name, 0)

    # ---------------------------------------------------------------------------------------------------------- reading

    async def read(self, window: int, *, most: int) -> list[Waiting]:
        """Return the next records up to the id ``window``; of those that only the storage has, ``most``.

        They do not depend on how much one statement returns, so a repeated batch is the same.
        """
        records, name, done = self.records, self.name, self.done
        self._read, self._followed_to = {}, None
        window = min(window, done + self.consumer.window)  # a deploy may have lowered ``batch=``
        records.log.keep_recent()
        if LINKS + name in records.log.committed.last_ids:
            await self._read_links(window)
        start = records.acknowledged
        found = records.log.find_appended(name, after=done, up_to=window)
        if found is None:
            found = await self._fetch(span_of(name, after=done, before=window + 1, limit=most))
        size = 0
        for number, place, stored in found:
            self._read[place] = self._waiting(number, place, stored)
            size += len(stored)
            if size >= BATCH_BYTES:
                break
        self._followed_to = start if self._read else None
        return [*self._read.values()]

    async def _fetch(self, span: Span) -> list[tuple[int, bytes, bytes]]:
        """Read from the storage until ``span`` is full, or the records have `BATCH_BYTES`."""
        records, found, size = self.records, list[tuple[int, bytes, bytes]](), 0
        while True:
            items, edge = await records.read(self.name, span, lambda: records.acknowledged)
            found += [(int(read_place(place)[1]), place, stored) for place, stored in items]
            size += sum([len(stored) for _, stored in items])
            if edge is None or len(items) == span.limit or size >= BATCH_BYTES:
                return found
            span = span.behind(edge, limit=span.limit - len(items))

    async def _read_links(self, window: int) -> None:
        records, links = self.records, list[Link]()
        span = span_of_links(records.log, self.name, up_to=window)
        while span is not None:
            items, edge = await records.read(LINKS + self.name, span, lambda: records.acknowledged)
            links += [read_link(*item) for item in items]
            left = span.limit - len(items)
            span = span.behind(edge, limit=left) if edge is not None and left else None
        self.links, self._linked = links, None

    def link_span_to(self, taken: Sequence[Waiting]) -> None:
        """Tell the observers which sampled requests have appended the records that the handler gets."""
        origins = [link.traceparent for link in self.links if link.first <= taken[-1].id and taken[0].id <= link.last]
        if origins != self._linked:
            self._linked = origins
            notify_from_handler(RECORDS_TAKEN, origins)

    def _waiting(self, number: int, place: bytes, stored: bytes) -> Waiting:
        stamp, value = split_stamp(stored)
        if stamp is None:  # it is from before the consumer
            unique = hashlib.blake2b(self.records.acknowledged.life + stored, digest_size=UNIQUE_SIZE).digest()
            stamp = Stamp(unique, written=0)
        return Waiting(number, stamp, value, place)

    @property
    def has_read(self) -> bool:
        """Whether the last read has returned a record."""
        return self._followed_to is not None

    def follow_deletions(self) -> None:
        """Drop the records that were deleted since they were read. Each commit does so, which frees the log."""
        written = self.records.log.written
        if self._followed_to is not None and self._followed_to is not written:
            for place, value in self._followed_to.edits_until(written).items():
                if value is None:
                    self._read.pop(place, None)
            self._followed_to = written

    def still_has(self, record: Waiting) -> bool:
        """Return whether no write has deleted a record of the last read."""
        self.follow_deletions()
        return record.place in self._read

    async def find_end_of_deleted(self) -> int | None:
        """Return the id just before the next record that exists; None if no id is behind the cursor."""
        records, done, last = self.records, self.done, self.last_committed
        span = span_of(self.name, after=done, before=last + 1, limit=1)
        while done < last:
            items, edge = await records.read(self.name, span, lambda: records.acknowledged)
            if items:
                return int(read_place(items[0][0])[1]) - 1
            if edge is None:
                return last
            span = span.behind(edge, limit=1)
        return None

    # ------------------------------------------------------------------------------------------------------- one record

    def load(self, record: Waiting) -> Any:
        """Return the value of a record; raise `LocalProtocolError` if it does not fit its type."""
        try:
            return self.declared.form.load(record.value)
        except LocalProtocolError as error:
            title = f"record {record.id} of {self.name} of key {self._key!r}"
            raise LocalProtocolError(f"{title} cannot be read: {error}") from error

    def id_of(self, record: Waiting) -> bytes:
        """Return the 16 bytes that a record has in all its attempts, and no other record has."""
        # The key is included, because an import can give several keys the same records.
        facts = [*self._state_key, self.name, record.id, record.stamp.unique, record.stamp.written]
        return hashlib.blake2b(encode_unchecked(facts), digest_size=16).digest()

    def with_drawn_fields(self, record: Waiting) -> Waiting:
        """Return a record with the fields that its type has gained, such as one whose default is `uuid4`."""
        form = self.declared.form
        with noting_drawn():
            return record._replace(value=form.dump(*form.restore(record.value)))

    # ------------------------------------------------------------------------------------------------------------ edits

    def rewrite(self, changed: Sequence[Waiting]) -> None:
        """Store other values in those of these records that still exist."""
        for record in changed:
            if self.still_has(record):
                self.records.log.tend(self.name, record.id, with_stamp(record.stamp, record.value))

    def move_cursor(self, done: int, finished: Sequence[Waiting]) -> None:
        """Move the cursor to the id ``done``, and let the time of ``keep=`` begin for the records ``finished``."""
        keep = self.declared.keep
        if keep == 0:
            note_passed(self.records, self.name, done)
        # With ``keep=0`` the cursor hides a record, but release 0.18 would show one that lacks the stamp.
        if keep or (keep == 0 and self.records.protocol < PROTOCOL_19):
            self._stamp(finished)
        if keep in {None, math.inf}:
            self.records.note_unkept(self.name)
        else:
            self.records.newly_kept.add(self.name)
        if self.links:
            delete_links(self.records.log, self.name, self.links, done=done)
        self.records.log.count_to(self._cursor, done)

    def _stamp(self, finished: Sequence[Waiting]) -> None:
        records, log = self.records, self.records.log
        self.follow_deletions()
        unwritten = log.written.edits_until(log.last)
        now = records.wall_ms()
        for number, stamp, value, place in finished:
            if place in self._read and place not in unwritten:
                log.tend(self.name, number, with_stamp(stamp._replace(kept_from=now), value))
