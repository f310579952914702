"""The bytes of a key's table of answers, from which a repeated call with ``once=True`` is answered.

An answer stands under the id of its call: 8 bytes for the ``caller``, and a number. `table.py` decides when it is
forgotten. Besides the answers, the table has five things:

- A mark on each answer whose call has left the key *unchanged*. Such a call may run again, so that a timer that polls
  the key with the same call gets a new answer.
- Two facts about the key's *receipts*, the forgotten answers that a durable key still has in its database.
- *Digests*: the hashes of named calls (``repeated_as``) whose answers were forgotten early, for lack of space.
- *Sent calls*: the hashes of the calls of ``own.send`` that have taken effect in the last minute.
- *Places*: those of the named calls that have left a digest, in a key without receipts.

Rows of all releases have these bytes, so the format never changes. It has a place only for groups of answers.
Therefore these five look like answers too, but only in the bytes:

    table      = `_HEAD`, receipts?, group*, digests?
    group      = `_GROUP`, entry*
    entry      = `_ENTRY`, the answer. An empty one under ``number | MARK_BIT`` marks that answer as unchanged. No
                 call has that bit in its number
    receipts   = a group of `_RECEIPTS_CALLER` with one entry, a `_RECEIPTS`
    digests    = a group of `_DIGESTS_CALLER`. Each entry has hashes, and its number is the time that they have left.
                 The entry 0 is a map of extensions in CBOR.

Stored times are milliseconds by the clock of the node that has encoded them. Nodes have different clocks, so a reader
counts them back from the moment of its reading. That makes all answers younger than they are, which is safe: more calls
are refused than necessary, and none runs twice.
"""

import math
import struct
from typing import Any, Final, NamedTuple

from swimring._internal.call_id import CALLER_ID_SIZE, MARK_BIT, CallId
from swimring.codec import decode, encode
from swimring.errors import RemoteProtocolError

_HEAD: Final = struct.Struct(">qq")
"""When the table was encoded, and when the youngest forgotten answer was given."""
_GROUP: Final = struct.Struct(">8sqQH")
"""`Group.caller`, `Group.answered_at`, `Group.lowest`, and the count of its entries."""
_ENTRY: Final = struct.Struct(">QI")
"""The number of the call, and the size of its answer."""
_RECEIPTS: Final = struct.Struct(">q?")
"""`Receipts.missing_until`, counted from the time of its group, and `Receipts.exist`."""
_RECEIPTS_CALLER: Final = b"\xff" * CALLER_ID_SIZE
_DIGESTS_CALLER: Final = bytes(CALLER_ID_SIZE)
_EXTENSIONS: Final = 0
_NEVER: Final = -(2**63)
"""The stored form of the time ``-math.inf``."""


class Group:
    """The answers whose ids have one ``caller``. Only `Groups` changes a group that it holds."""

    __slots__ = ("answered_at", "caller", "encoded", "entries", "lowest", "size")

    def __init__(self, caller: bytes, answered_at: float, lowest: int = 0) -> None:
        self.caller: Final = caller
        self.answered_at = answered_at
        """When its last answer was given."""
        self.lowest = lowest
        """The caller has reported that it needs no answer below this number. They stay until `Groups.compact`."""
        self.entries: dict[int, bytes] = {}
        """By number, each in its stored form, from the oldest."""
        self.encoded = b""
        """The stored form; empty after a change. A busy key has hundreds of groups, and a write changes one."""
        self.size = _GROUP.size
        """The size of the stored form with all `entries`."""

    def answer(self, number: int) -> bytes:
        """Return the answer under a ``number`` that is in `entries`."""
        return self.entries[number][_ENTRY.size :]

    def id_of(self, number: int) -> CallId:
        """Return the id of the call with this ``number``."""
        return CallId(caller=self.caller, number=number, lowest=self.lowest)


class RemovedAnswer(NamedTuple):
    """An answer that has left its group."""

    id: CallId
    answer: bytes
    is_unchanged: bool


class Groups:
    """All answers of a key. Invariant: `size` is the sum of the sizes of the groups."""

    __slots__ = ("by_caller", "size")

    def __init__(self) -> None:
        self.by_caller: Final[dict[bytes, Group]] = {}
        """In the order of `Group.answered_at`."""
        self.size = 0

    def has(self, caller: bytes, number: int) -> bool:
        """Return whether an answer stands under this id."""
        return caller in self.by_caller and number in self.by_caller[caller].entries

    def is_unchanged(self, call: CallId) -> bool:
        """Return whether `mark_unchanged` was called for the answer of ``call``."""
        return self.has(call.caller, call.number | MARK_BIT)

    def add(self, call: CallId, answer: bytes, now: float) -> Group:
        """Add an answer, and raise `Group.lowest` to that of ``call``. Return the group, which is now the youngest."""
        group = self.by_caller.pop(call.caller, None)
        if group is None:
            group = Group(call.caller, now)
            self.size += group.size
        self.by_caller[call.caller] = group
        entry = group.entries[call.number] = _ENTRY.pack(call.number, len(answer)) + answer
        group.answered_at = now
        group.encoded = b""
        if call.lowest > group.lowest:
            group.lowest = call.lowest
        growth = len(entry)
        group.size += growth
        self.size += growth
        return group

    def mark_unchanged(self, call: CallId, now: float) -> None:
        """Note that the call whose answer was just added has left its key as it was."""
        self.add(CallId(caller=call.caller, number=call.number | MARK_BIT), b"", now)

    def remove_answer(self, group: Group, number: int) -> RemovedAnswer:
        """Remove one answer. Its group stays, even if it is empty."""
        removed = _pop_answer(group, number)
        self.compact(group)
        return removed

    def remove_group(self, group: Group) -> list[RemovedAnswer]:
        """Remove a group; return its answers, from the oldest."""
        del self.by_caller[group.caller]
        self.size -= group.size
        removed = []
        while group.entries:
            removed.append(_pop_answer(group, next(iter(group.entries))))
        return removed

    def compact(self, group: Group) -> bytes:
        """Drop the answers below `Group.lowest`, and renew the group's stored form and its size. Return that form."""
        lowest = group.lowest
        entries = group.entries
        if entries and min(entries) < lowest:
            entries = group.entries = {number: entry for number, entry in entries.items() if number >= lowest}
        head = _GROUP.pack(group.caller, math.ceil(group.answered_at * 1000), lowest, len(entries))
        encoded = group.encoded = head + b"".join(entries.values())
        size = len(encoded)
        self.size += size - group.size
        group.size = size
        return encoded

    def restore(self, group: Group) -> None:
        """Add a group that was decoded, as the youngest."""
        self.by_caller[group.caller] = group
        self.size += group.size
        self.compact(group)


def _pop_answer(group: Group, number: int) -> RemovedAnswer:
    answer = group.answer(number)
    # A table that release 0.3 has stored may have a mark without its answer. ``number`` is then that of the mark.
    is_unchanged = number | MARK_BIT in group.entries
    del group.entries[number]
    group.entries.pop(number | MARK_BIT, None)
    return RemovedAnswer(group.id_of(number), answer, is_unchanged)


class Receipts(NamedTuple):
    """What a table knows about the receipts of its key."""

    missing_until: float
    """When the youngest answer was given that may have been forgotten without its receipt; ``-math.inf`` if none."""
    exist: bool
    """Whether the key has stored any receipt, as far as the table knows. If not, no call has to read the database."""


class SentCalls(NamedTuple):
    """What a table knows about the sent calls that have taken effect, beyond their answers."""

    missing_until: float
    """When the youngest one was answered whose hash may be missing; ``-math.inf`` if none."""
    hashes_by_end: dict[int, bytes]


class DecodedTable(NamedTuple):
    """The arguments of `encode_table`, in the time of the reader."""

    groups: Groups
    forgotten_at: float
    receipts: Receipts | None
    digests: list[tuple[float, bytes]]
    """Pairs of a time, and the joined hashes that expire at that time."""
    sent_calls: SentCalls | None
    places: dict[int, bytes]
    """By the second at which they expire, the joined hashes."""


# ------------------------------------------------------------------------------------------------------------- encoding


def encode_table(groups: Groups, forgotten_at: float, receipts: Receipts | None, now: float) -> bytes:
    """Compact the groups that have changed, and return the table up to its digests."""
    parts = [group.encoded or groups.compact(group) for group in groups.by_caller.values()]
    forgotten_ms = _NEVER
    if forgotten_at != -math.inf:
        forgotten_ms = math.ceil(forgotten_at * 1000)
        if receipts is not None:
            # This group comes first. So a stored table that still has it has lost no answer to release 0.3, which
            # forgot groups from the front without storing receipts.
            parts.insert(0, _encode_receipts(receipts, forgotten_ms))
    return _HEAD.pack(math.ceil(now * 1000), forgotten_ms) + b"".join(parts)


def _encode_receipts(receipts: Receipts, forgotten_ms: int) -> bytes:
    missing_until = _NEVER
    if receipts.missing_until != -math.inf:
        missing_until = math.ceil(receipts.missing_until * 1000) - forgotten_ms
    # The group has the time of the youngest forgotten answer, and ``missing_until`` is stored relative to that time.
    head = _GROUP.pack(_RECEIPTS_CALLER, forgotten_ms, 0, 1)
    return head + _ENTRY.pack(0, _RECEIPTS.size) + _RECEIPTS.pack(missing_until, receipts.exist)


def encode_digests(
    hashes_by_end: dict[int, bytes], sent_calls: SentCalls | None, places: dict[int, bytes], now: float
) -> bytes:
    """Return the last part of a table. The ``places`` are stored only with ``sent_calls``."""
    entries = {math.ceil((end - now) * 1000): hashes for end, hashes in hashes_by_end.items()}
    if sent_calls is not None:
        extensions = {"sent": [now - sent_calls.missing_until, _by_time_left(sent_calls.hashes_by_end, now)]}
        if places:
            extensions["places"] = _by_time_left(places, now)
        entries[_EXTENSIONS] = encode(extensions)
    head = _GROUP.pack(_DIGESTS_CALLER, math.ceil(now * 1000), 0, len(entries))
    return head + b"".join(_ENTRY.pack(number, len(entry)) + entry for number, entry in entries.items())


def _by_time_left(hashes_by_end: dict[int, bytes], now: float) -> list[object]:
    return [[end - now, hashes] for end, hashes in hashes_by_end.items()]


# ------------------------------------------------------------------------------------------------------------- decoding


def decode_table(record: bytes, now: float) -> DecodedTable | None:
    """Return the parts of a table, as if it had been encoded ``now``; None if it is malformed."""
    try:
        encoded_ms, forgotten_ms = _HEAD.unpack_from(record)
        # Adding this turns a stored time into the reader's. If the table was encoded at 500 s and is read at 20 s, an
        # answer from 490 s counts as given at 10 s.
        clock_shift = now - encoded_ms / 1000
        found = _decode_groups(record, clock_shift)
        receipts = _decode_receipts(found.pop(_RECEIPTS_CALLER, None))
        last_part = found.pop(_DIGESTS_CALLER, None)
        sent_calls, places = _decode_extensions(last_part)
    except struct.error, RemoteProtocolError, TypeError, ValueError, OverflowError:
        return None
    groups = Groups()
    for group in found.values():
        groups.restore(group)
    forgotten_at = -math.inf
    if forgotten_ms != _NEVER:
        forgotten_at = clock_shift + forgotten_ms / 1000
    return DecodedTable(groups, forgotten_at, receipts, _decode_digests(last_part), sent_calls, places)


def _decode_groups(record: bytes, clock_shift: float) -> dict[bytes, Group]:
    groups = {}
    offset = _HEAD.size
    while offset < len(record):
        caller, answered_ms, lowest, count = _GROUP.unpack_from(record, offset)
        offset += _GROUP.size
        group = groups[caller] = Group(caller, clock_shift + answered_ms / 1000, lowest)
        for _ in range(count):
            number, size = _ENTRY.unpack_from(record, offset)
            end = offset + _ENTRY.size + size
            group.entries[number] = record[offset:end]
            offset = end
    if offset > len(record):
        raise struct.error("the last answer is cut off")
    return groups


def _decode_receipts(group: Group | None) -> Receipts | None:
    if group is None:
        return None
    missing_until, exist = _RECEIPTS.unpack_from(group.entries.get(0, b""), _ENTRY.size)
    if missing_until == _NEVER:
        return Receipts(-math.inf, exist)
    return Receipts(group.answered_at + missing_until / 1000, exist)


def _decode_digests(group: Group | None) -> list[tuple[float, bytes]]:
    if group is None:
        return []
    return [(group.answered_at + left / 1000, group.answer(left)) for left in group.entries if left != _EXTENSIONS]


def _decode_extensions(group: Group | None) -> tuple[SentCalls | None, dict[int, bytes]]:
    if group is None or _EXTENSIONS not in group.entries:
        return None, {}
    now = group.answered_at
    match decode(group.answer(_EXTENSIONS)):
        case {"sent": [missing_for, by_time_left, *_], **others}:
            return SentCalls(now - missing_for, _by_end(by_time_left, now)), _by_end(others.get("places", ()), now)
    return None, {}


def _by_end(by_time_left: Any, now: float) -> dict[int, bytes]:
    hashes_by_end: dict[int, bytes] = {}
    for left, hashes in by_time_left:
        end = math.ceil(now + left)
        hashes_by_end[end] = hashes_by_end.get(end, b"") + hashes
    return hashes_by_end
