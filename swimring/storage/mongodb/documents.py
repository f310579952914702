"""The layout of the collection ``swimring_states``, which has both rows and records.

A durable key has one row, and may have records that are saved together with it:

    row      space     the service and the cluster
             key       which key it is
             fence, owner, sequence     the number of the lease that has saved it, its node, and the count of its saves
             present   false if the key is deleted
             used      the time of its last use
             due       the time of its next reminder, if it has one
             content, size     the encoded state, and its length
             entries   for each index of ``find_by``, the indexed fields as a text that sorts
             intent    the edits of records that the last save has committed, until they are applied
    record   life      an id that changes when the key is deleted, so that its old records no longer count
             place     the record's name and id. The record with the empty place is the *head* of its life
             value     its content. A document without one only marks a deletion
             ends      the time from which it may be deleted. For a head, that holds for the whole life

The id of a row is a hash of its key, and the ids of its records begin with that id. The collection is sharded by ranges
of ids, so keys spread evenly, and records lie beside their row. Keys, places and entries are stored as Latin-1 texts,
because MongoDB sorts binary values by their length first. Times are seconds since 1970.
"""

import hashlib
import secrets
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeAlias

from pymongo import IndexModel

from swimring.identity import Fence
from swimring.state import RecordEdit, StateKey
from swimring.storage.builtin import ExistingOrDue
from swimring.storage.interface import Due, Ended, Existing, Row, Save, Selection

Document: TypeAlias = dict[str, Any]

EXISTS: Final = {"$exists": True}
IS_ROW: Final[Document] = {"fence": EXISTS}
IS_DELETED_ROW: Final[Document] = {"present": False}
HAS_WORK: Final[Document] = {"due": EXISTS}
IS_RECORD: Final[Document] = {"value": EXISTS}
NOTHING: Final[Document] = {"space": "", **IS_ROW}
"""A filter that a router sends to all shards, and that matches no document."""
INDEXES: Final = (
    IndexModel(["space", "key"], name="keys", partialFilterExpression=IS_ROW),
    IndexModel(["space", "key"], name="deleted", partialFilterExpression=IS_DELETED_ROW),
    IndexModel(["space", "due", "key"], name="due", partialFilterExpression=HAS_WORK),
    IndexModel(["space", "key"], name="work", partialFilterExpression=HAS_WORK),  # release 0.18 has not created it
    IndexModel(["entries.$**"], name="entries"),
    IndexModel(["space", "life", "place"], name="lives", partialFilterExpression=IS_RECORD),
    IndexModel(["space", "ends"], name="ends", partialFilterExpression={"ends": EXISTS}),
)
ROW_FIELDS: Final = ("key", "fence", "owner", "sequence", "present", "used", "due", "size")
WHOLE_ROW: Final = (*ROW_FIELDS, "space", "content", "intent")
_ROW_ID_BYTES: Final = 20


class Edit(NamedTuple):
    """A `RecordEdit` as an intent stores it: its end is a time, so it stays the same if it is applied late."""

    life: bytes
    place: bytes
    value: bytes | None
    ends: float | None


def to_edit(edit: RecordEdit, now: float) -> Edit:
    """Return an edit with the time of its end."""
    return Edit(edit.life, edit.place, edit.value, None if edit.ends_in is None else now + edit.ends_in)


def to_text(raw: bytes) -> str:
    """Return a text that sorts as these bytes do."""
    return raw.decode("latin-1")


def to_bytes(text: str) -> bytes:
    """Undo `to_text`."""
    return text.encode("latin-1")


def space_of(cluster: str, service: str) -> str:
    """Return the field that all documents of one service in one cluster share."""
    return service + "\0" + cluster  # an f-string would take the name of a member of an enum


def row_id(cluster: str, key: StateKey) -> str:
    """Return the id of the row of a key."""
    named = space_of(cluster, key[0]).encode() + b"\0" + key[1]
    return hashlib.blake2b(named, digest_size=_ROW_ID_BYTES).hexdigest()


def record_id(row: str, life: bytes, place: bytes) -> str:
    """Return the id of a record.

    It has only a hash of the place, which may be personal data. An id outlasts its record: in the marker of its
    deletion, and perhaps as the bound of a shard's range.
    """
    hashed = hashlib.blake2b(place, digest_size=16).hexdigest() if place else ""
    return f"{row}{life.hex()}.{hashed}"


def row_id_of_record(record: str) -> str:
    """Return the id of the row to which the record with this id belongs."""
    return record[: 2 * _ROW_ID_BYTES]


def life_of_head(head: str) -> bytes:
    """Return the life whose head has this id."""
    return bytes.fromhex(head[2 * _ROW_ID_BYTES :].removesuffix("."))


def end_of_life(head: str) -> str:
    """Return an id behind those of all records in the life whose head has this id."""
    # The ids of the records are that of the head followed by hexadecimal digits, which all sort before "g".
    return f"{head}g"


def names_of(cluster: str, key: StateKey) -> Document:
    """Return the fields that identify the row of a key."""
    return {"_id": row_id(cluster, key), "space": space_of(cluster, key[0]), "key": to_text(key[1])}


@lru_cache(1_024)
def entry_field(space: str, index: str) -> str:
    """Return the name of an index among the ``entries`` of a row. One wildcard index serves all of these fields."""
    return hashlib.blake2b(f"{space}\0{index}".encode(), digest_size=12).hexdigest()


def to_entries(space: str, entries: Mapping[str, bytes | None]) -> Document:
    """Return the ``entries`` of a row. False stands for one that is current, and that no search finds."""
    stored: Document = {}
    for index, entry in entries.items():
        if index:
            stored[entry_field(space, index)] = False if entry is None else to_text(entry)
        elif entry is not None:  # the index without a name serves only the view for SQL
            stored[entry_field(space, index)] = False
    return stored


def to_document(cluster: str, save: Save, now: float) -> Document:
    """Return the row that a save writes."""
    row: Document = names_of(cluster, save.key) | {
        "fence": save.fence.number,
        "owner": save.fence.owner,
        "sequence": save.sequence,
        "present": save.exists,
        "used": now - save.age,
        "size": len(save.content),
        "content": save.content,
    }
    if save.due_in is not None:
        row["due"] = now + save.due_in
    if save.entries:
        row["entries"] = to_entries(row["space"], save.entries)
    if save.records:
        edits = [to_edit(edit, now) for edit in save.records]
        row["intent"] = {"id": secrets.token_bytes(12), "applied": 0, "edits": edits}
    return row


def to_row(service: str, row: Document, now: float) -> Row:
    """Return the row in a document that has at least the `ROW_FIELDS`."""
    return Row(
        key=(service, to_bytes(row["key"])),
        fence=fence_of(row),
        sequence=int(row["sequence"]),
        exists=row["present"],
        age=now - row["used"],
        due_in=seconds_until(row.get("due"), now),
        content=row.get("content", b""),
    )


def fence_of(row: Document) -> Fence:
    """Return the fence in a document, without the driver's subclass of int."""
    return Fence(int(row["fence"]), row["owner"])


def seconds_until(time: float | None, now: float) -> float | None:
    """Return the seconds until a stored time, if there is one."""
    return None if time is None else time - now


def condition_of(selection: Selection, now: float) -> Document:
    """Return the filter that selects these rows."""
    match selection:
        case ExistingOrDue(expire_after=seconds):
            return {"$or": [{"due": EXISTS}, {"present": True, "used": {"$gt": now - seconds}}]}
        case Existing(expire_after=seconds):
            return {"present": True, "$or": [{"due": EXISTS}, {"used": {"$gt": now - seconds}}]}
        case Due(within=seconds):
            return {"due": {"$lte": now + seconds}}
        case Ended(deleted_for=deleted, unused_for=unused):
            # The key has been unused for long, or was deleted some time ago. One with a reminder never counts.
            old = [{"used": {"$lte": now - unused}}, {**IS_DELETED_ROW, "used": {"$lte": now - deleted}}]
            return {"due": {"$exists": False}, "$or": old}


def is_existing(row: Document, existing: Existing, now: float) -> bool:
    """Return whether the filter of `condition_of` selects a row that was read without it."""
    return bool(row["present"] and ("due" in row or row["used"] > now - existing.expire_after))
