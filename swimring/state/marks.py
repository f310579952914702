"""The *mark*: the note in the row of a durable key that says which records and receipts belong to that state.

Records and receipts are in a table of their own, filed under a life. So a key that is made anew does not see the
records of its predecessor, even before they are removed. The mark has these ids, and counters by which a reader notices
a change.

The mark is stored in disguise, as a reminder (a stored timer) with ``is_parked=True`` and ``lost=0``, which never runs.
So a save keeps it, and the key's deletion or expiry drops it. It is added and taken out here, so no other
code meets it.
"""

from collections.abc import Mapping
from dataclasses import field
from typing import Any

from swimring._internal.value_class import value_class
from swimring.codec import decode, encode_unchecked
from swimring.errors import RemoteProtocolError

from .reminders import Reminders, StoredReminder
from .work_kinds import MARK_NAME, find_mark


@value_class
class Mark:
    """The records and the receipts that belong to one checkpoint of a key."""

    life: bytes = b""
    """The life of the records; empty if the key has had none since it began."""
    last_ids: Mapping[str, int] = field(default_factory=dict)
    """By the name of each kind of records in this life, the highest number that was an id, or 0."""
    rewrites: int = 0
    """The edits in this life that were no appends. While it stays the same, no record up to `last_ids` changes."""
    receipts: bytes = b""
    """The life of the receipts, which outlasts the key; empty if it has none."""
    receipt_count: int = 0
    """The receipts that were written in that life."""

    def has_reached(self, other: Mark) -> bool:
        """Return whether this mark is ``other``, or a later one of the same lives."""
        return (
            other.life in {b"", self.life}
            and other.receipts in {b"", self.receipts}
            and self.rewrites >= other.rewrites
            and self.receipt_count >= other.receipt_count
            and all(self.last_ids.get(name, -1) >= number for name, number in other.last_ids.items())
        )

    def to_wire(self) -> list[Any]:
        """Return the form that `read_mark` reads: a list that may grow at its end."""
        return [self.life, dict(self.last_ids), self.rewrites, self.receipts, self.receipt_count]


def read_mark(wire: object) -> Mark:
    """Return the mark in the result of `Mark.to_wire`.

    Raises:
        RemoteProtocolError: it is malformed.
    """
    match wire:
        case [bytes(life), dict(last_ids), int(rewrites), bytes(receipts), int(count), *_]:
            if all(type(name) is str and type(number) is int for name, number in last_ids.items()):
                return Mark(life=life, last_ids=last_ids, rewrites=rewrites, receipts=receipts, receipt_count=count)
    raise RemoteProtocolError("malformed mark of records")


def with_mark(reminders: Reminders, mark: Mark | None, *, now: float) -> Reminders:
    """Return the reminders to store."""
    if mark is None:
        return reminders
    return *reminders, StoredReminder(name=MARK_NAME, data=encode_unchecked(mark.to_wire()), due=now, is_parked=True)


def split_mark(stored: Reminders) -> tuple[Reminders, Mark | None]:
    """Return the reminders of the program among the ``stored`` ones, and the mark; raises as `read_mark`."""
    found = find_mark(stored)
    if found is None:
        return stored, None
    return tuple([other for other in stored if other is not found]), read_mark(decode(found.data))
