"""The table of a node's copies, most of them *packed* into bytes.

A full garbage collection visits every object that can refer to others, and stops the event loop meanwhile. A
`StateCopy` is two to four such objects. Bytes are none, and take half the memory. So only the copies that were stored
last are objects.

Invariant: each held key has one entry in the one *part* that its checksum names, whichever form its copy has. So a scan
of the parts meets a key once, even if its copy is packed or unpacked while the scan waits. The parts are many, because
a single dictionary of a million keys stops the loop for a tenth of a second when it grows.

Each read of a packed copy may return a new object: never compare copies by identity.
"""

from __future__ import annotations

import math
import struct
import sys
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias
from zlib import crc32

from swimring.codec import decode, encode
from swimring.identity import Fence

from .copies import NO_FLAGS, CopyFlag, StateCopy, version_to_wire

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from .copies import StateKey
    from .reminders import Reminders

MAX_OBJECTS: Final = 65_536
_CAPACITY_PER_OBJECT: Final = 4_096
"""An object takes more memory than its copy counts. So a store has only one for so many bytes of its capacity."""
_FEW_OBJECTS: Final = 4_096
"""So many objects are allowed in a store of any capacity."""
PARTS: Final = 256
"""For each service. CRC-32 chooses among them, because `hash` differs between two runs of a simulation."""
_PACKED_AT_ONCE: Final = 64
"""To find its first item, a dictionary skips all that were deleted. Many copies share that cost."""
_MAX_READS: Final = 4_096
_LARGE: Final = 1_024
"""Bytes from which a state and its answers stay outside the packed form, or each read would duplicate them."""
_TRAILER: Final = struct.Struct(">QBH")
"""The position, the number of replicas, and the size of the state or `_LARGE` if that is outside. They follow the CBOR
of the other fields, so that a scan decodes nothing."""
_IS_OBJECT: Final = b""

PlacedKey: TypeAlias = "tuple[StateKey, int, int]"
"""A key, its position on the rings, and its number of replicas."""


class RestNote(NamedTuple):
    """The fields that a lease needs besides its copy to continue under the same fence: see `LeaseTable.rest`."""

    disruptions: int
    """How often `LeaseTable.end_rests` had been called when the rest began."""
    base: int
    ids: int
    answers_at: float | None


class CopyTable:
    """At most one copy for each key. The packed form never leaves the process."""

    def __init__(self, position_of: Callable[[StateKey], int], *, capacity: float = math.inf) -> None:
        """``position_of`` returns the position of a key on the rings; ``capacity`` is the bound of the store."""
        self._position_of = position_of
        self._max_objects = min(max(capacity / _CAPACITY_PER_OBJECT, _FEW_OBJECTS), MAX_OBJECTS)
        self.objects: Final[dict[StateKey, StateCopy]] = {}
        """The copies that are not packed, the oldest first. The fast path of a write replaces a value directly."""
        self._parts: dict[tuple[int, str], dict[bytes, bytes]] = {}
        self._outside: dict[StateKey, tuple[bytes, bytes, Reminders]] = {}
        """The content of packed copies that are large or have reminders, which the `ReminderSchedule` holds anyway."""
        self._reads: dict[StateKey, tuple[StateCopy, RestNote | None]] = {}
        """The packed copies that were decoded last. A transfer or a claim reads each several times."""
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def count(self, service: str) -> int:
        """Return the number of copies of one service."""
        return sum(len(self._parts.get((number, service), ())) for number in range(PARTS))

    def get(self, state_key: StateKey) -> StateCopy | None:
        """Return the copy of that key, if there is one."""
        copy = self.objects.get(state_key)
        if copy is not None:
            return copy
        found = self._reads.get(state_key) or self._read(state_key)
        return None if found is None else found[0]

    def note_of(self, state_key: StateKey) -> RestNote | None:
        """Return the note with which the copy of that key was packed, if any."""
        found = self._reads.get(state_key) or self._read(state_key)
        return None if found is None else found[1]

    def put(self, copy: StateCopy) -> None:
        """Hold ``copy`` as an object, in place of any other copy of its key and its note."""
        if copy.state_key not in self.objects:
            self._enter(copy.state_key, _IS_OBJECT)
        self.objects[copy.state_key] = copy
        if len(self.objects) > self._max_objects:
            for oldest in list(islice(self.objects.values(), _PACKED_AT_ONCE)):
                self.pack(oldest)

    def pack(self, copy: StateCopy, note: RestNote | None = None) -> None:
        """Hold ``copy`` as bytes, in place of any other copy of its key and its note."""
        is_outside = copy.reminders or len(copy.state) + len(copy.answers) >= _LARGE
        fields = [
            copy.fence.number,
            copy.fence.owner,
            copy.sequence,
            copy.written and version_to_wire(copy.written),
            int(copy.flags),
            copy.used_at or None,
            copy.base,
            None if is_outside else copy.state,
            None if is_outside else copy.answers,
            note and list(note),
        ]
        size = _LARGE if is_outside else len(copy.state)
        self._enter(copy.state_key, encode(fields) + _TRAILER.pack(self.position(copy), copy.replicas, size))
        self.objects.pop(copy.state_key, None)
        if is_outside:
            self._outside[copy.state_key] = copy.state, copy.answers, copy.reminders

    def remove(self, state_key: StateKey) -> None:
        """Remove the copy of a key that has one."""
        name = _part_of(state_key)
        part = self._parts[name]
        if part.pop(state_key[1]):
            self._forget_packed(state_key)
        else:
            del self.objects[state_key]
        if not part:
            del self._parts[name]
        self._count -= 1

    def position(self, copy: StateCopy) -> int:
        """Return the position of a copy on the rings, and cache it there."""
        position = copy.position
        if position is None:
            position = self._position_of(copy.state_key)
            object.__setattr__(copy, "position", position)
        return position

    def scan(self, service: str | None = None) -> Iterator[PlacedKey]:
        """Yield the held keys of one service or of all, each at most once. The table may change between two of them.

        Only a key that arrives during the scan may be left out. The services alternate, so none has to wait for long.
        """
        for name in sorted(name for name in self._parts if service in (None, name[1])):
            part = self._parts.get(name, {})
            for key in list(part):
                state_key = name[1], key
                entry = part.get(key)
                if entry:
                    position, replicas, _ = _TRAILER.unpack_from(entry, -_TRAILER.size)
                    yield state_key, position, replicas
                elif entry is not None:
                    copy = self.objects[state_key]
                    yield state_key, self.position(copy), copy.replicas

    def sizes(self, service: str) -> Iterator[tuple[int, bytes]]:
        """Yield the bytes of each state of a service, with its key. The table may change meanwhile, as in `scan`."""
        for number in range(PARTS):
            part = self._parts.get((number, service), {})
            for key in list(part):
                entry = part.get(key)
                if entry:
                    _, _, size = _TRAILER.unpack_from(entry, -_TRAILER.size)
                    yield size if size < _LARGE else len(self._outside[service, key][0]), key
                elif entry is not None:
                    yield len(self.objects[service, key].state), key

    def _enter(self, state_key: StateKey, entry: bytes) -> None:
        part = self._parts.setdefault(_part_of(state_key), {})
        before = part.get(state_key[1])
        if before is None:
            self._count += 1
        elif before:
            self._forget_packed(state_key)
        part[state_key[1]] = entry

    def _forget_packed(self, state_key: StateKey) -> None:
        self._outside.pop(state_key, None)
        self._reads.pop(state_key, None)

    def _read(self, state_key: StateKey) -> tuple[StateCopy, RestNote | None] | None:
        """Decode the copy of a key and its note; return None if the key has no packed copy."""
        part = self._parts.get(_part_of(state_key))
        entry = None if part is None else part.get(state_key[1])
        if not entry:
            return None
        fields: list[Any] = decode(entry[: -_TRAILER.size])
        number, owner, sequence, written, flags, used_at, base, state, answers, note = fields
        position, replicas, _ = _TRAILER.unpack_from(entry, -_TRAILER.size)
        reminders: Reminders = ()
        if state is None:
            state, answers, reminders = self._outside[state_key]
        copy = StateCopy(
            state_key=state_key,
            fence=Fence(number, sys.intern(owner)),  # the fence of each copy that moves away stays as a promise
            sequence=sequence,
            replicas=replicas,
            state=state,
            written=written and (Fence(written[0], written[1]), written[2]),
            flags=CopyFlag(flags) if flags else NO_FLAGS,
            used_at=used_at or 0.0,
            answers=answers,
            reminders=reminders,
            base=base,
            position=position,
        )
        if len(self._reads) >= _MAX_READS:
            self._reads.clear()
        found = self._reads[state_key] = copy, note and RestNote(*note)
        return found


def _part_of(state_key: StateKey) -> tuple[int, str]:
    return crc32(state_key[1]) % PARTS, state_key[0]
