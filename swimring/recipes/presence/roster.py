"""The people in one place, and what has changed in their list since a reader looked last.

The owner of a place has a roster of it, so has each node with watchers, and so has each watcher. Between them travel
parts: of the whole roster first, then of what has changed. A slow reader skips to the newest values.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Final

MAX_CHANGES: Final = 1_000
"""Changes that a roster remembers. A reader that is further behind gets the whole roster."""
PART: Final = 256 * 1024
"""Bytes of a part, besides the last person in it."""
_PERSON_COST: Final = 20
"""Bytes that a person takes besides name and payload."""


@dataclass(frozen=True, slots=True)
class RosterPart:
    """A part of a roster, or of what has changed in it.

    Attributes:
        people: payloads by name; None: this person has left.
        is_whole: whether this is a part of the whole roster, so that all others have left.
        is_first: whether a new roster or list of changes begins with it. The parts of an incomplete one are dropped.
        is_last: whether no further part belongs to it.
    """

    people: dict[str, bytes | None]
    is_whole: bool = False
    is_first: bool = True
    is_last: bool = True


class Roster:
    """The people in one place, with their payloads, encoded."""

    def __init__(self) -> None:
        self.people: dict[str, bytes] = {}
        self.version = 0
        """The number of changes."""
        self._changed: deque[str] = deque(maxlen=MAX_CHANGES)
        self._arriving: dict[str, bytes | None] = {}

    def put(self, name: str, payload: bytes | None) -> bool:
        """Add, change or remove a person; return whether that is a change."""
        if self.people.get(name) == payload:
            return False
        if payload is None:
            del self.people[name]
        else:
            self.people[name] = payload
        self.version += 1
        self._changed.append(name)
        return True

    def is_larger_than(self, size: int) -> bool:
        """Return whether the whole roster takes more than ``size`` bytes. The cost of this follows ``size``."""
        sizes = (len(name) + len(payload) + _PERSON_COST for name, payload in self.people.items())
        return any(total > size for total in accumulate(sizes))

    def parts_since(self, version: int | None) -> list[RosterPart]:
        """Return what has changed since this version; None: the whole roster."""
        if version is None or self.version - version > len(self._changed):
            return _split(self.people, is_whole=True)
        names = list(islice(reversed(self._changed), self.version - version))[::-1]
        return _split({name: self.people.get(name) for name in names}, is_whole=False) if names else []

    def take(self, part: RosterPart) -> list[str] | None:
        """Add a part that another roster has returned.

        Returns the names of those who have come, changed or left; None if further parts belong to this one.
        """
        if part.is_first:
            self._arriving = {}
        self._arriving.update(part.people)
        if not part.is_last:
            return None
        arrived = self._arriving
        self._arriving = {}
        if part.is_whole:
            # Whoever is missing from a whole roster has left, and gets None as payload.
            arrived = dict.fromkeys(self.people.keys() - arrived.keys()) | arrived
        return [name for name, payload in arrived.items() if self.put(name, payload)]


def _split(people: Mapping[str, bytes | None], *, is_whole: bool) -> list[RosterPart]:
    """Return parts that fit into messages: at least one."""
    parts = [dict[str, bytes | None]()]
    size = 0
    for name, payload in people.items():
        if size > PART:
            parts.append({})
            size = 0
        parts[-1][name] = payload
        size += len(name.encode()) + len(payload or b"") + _PERSON_COST
    return [RosterPart(part, is_whole, part is parts[0], part is parts[-1]) for part in parts]
