"""The state of the recipe `Presence`: who is in which place, such as the users of a chat room.

A person with two browser tabs has two entries with the same name, but should be shown once, until the last one ends.
`AttendanceTable` therefore derives a `Roster` for each place from the entries, and reports whether it has changed.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final

from swimring.recipes._shared.topic_filters import check_length

from .roster import Roster

LEVELS: Final = 1_000
"""How many parts of a place's name (``room/7`` has two) are hashed to choose its partition: in effect all of them."""
MAX_HANDED_OFF: Final = 256 * 1024
"""Bytes of the entries that move with a partition. If there are more, its next owner asks the nodes."""
_ENTRY_COST: Final = 100
"""Bytes that an entry counts as besides its texts and payload."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One person in one place, as long as a block of `Presence.join` runs.

    Attributes:
        id: identifies the block. It begins with the id of the hub that reports it.
        place: the place.
        name: the name of the person. Two blocks may have the same one.
        payload: the value of the person, encoded; None: the block has ended.
        is_last: whether the sender has nothing else to report, and waits for a confirmation.
    """

    id: str
    place: str
    name: str
    payload: bytes | None = None
    is_last: bool = False

    @property
    def size(self) -> int:
        """Roughly the bytes of this entry."""
        return len(self.place.encode()) + len(self.name.encode()) + len(self.payload or b"") + _ENTRY_COST


@dataclass(slots=True)
class Attendance:
    """The state of a partition.

    Attributes:
        entries: all entries by their ids; None in a checkpoint. They move with the key, and are not replicated.
        hubs: the ids of the hubs that report people. After a crash, the next owner waits for their reports. The value
            is 0 for a connected hub, and else the wall-clock time in milliseconds until which its people are shown.
    """

    entries: dict[str, Entry] | None = field(default_factory=dict)
    hubs: dict[str, int] = field(default_factory=dict)


def check_place(place: str) -> None:
    """Check that people can be in ``place``. Watchers select places as subscribers select topics.

    Raises:
        ValueError: it is empty or too long, or has a wildcard of topics as a level.
    """
    check_length("place", place)
    if not {"+", "#"}.isdisjoint(place.split("/")):
        raise ValueError(f"a place has no + or # between its slashes: {place:.100}")


def hub_of(entry_id: str) -> str:
    """Return the id of the hub that reports this entry."""
    return entry_id.partition("/")[0]


class AttendanceTable:
    """The entries of a partition, and the roster of each place that follows from them."""

    def __init__(self, entries: dict[str, Entry], is_preferred: Callable[[bytes], bool] = lambda _: True) -> None:
        """Use ``entries``, and change it. Of several with one name, one whose payload ``is_preferred`` is shown."""
        self._is_preferred = is_preferred
        self.entries: Final = entries
        self.rosters: Final[dict[str, Roster]] = {}
        """The places with people."""
        self.size = 0
        self._blocks: dict[tuple[str, str], dict[str, None]] = {}
        """By place and name, the ids of their entries. The last one that came or changed is shown."""
        for entry in entries.values():
            self._show(entry)

    def put(self, entry: Entry) -> bool:
        """Add, change or remove an entry; return whether a roster has changed."""
        before = self.entries.pop(entry.id, None)
        if before is not None:
            self.size -= before.size
            self._blocks[before.place, before.name].pop(before.id)
        if entry.payload is not None:
            self.entries[entry.id] = entry
            return self._show(entry)
        return before is not None and self._update(before.place, before.name)

    def _show(self, entry: Entry) -> bool:
        self.size += entry.size
        self._blocks.setdefault((entry.place, entry.name), {})[entry.id] = None
        return self._update(entry.place, entry.name)

    def _update(self, place: str, name: str) -> bool:
        """Show the last entry of a person. Remove the person when all blocks with this name have ended."""
        blocks = self._blocks[place, name]
        roster = self.rosters.setdefault(place, Roster())
        payloads = (self.entries[id_].payload or b"" for id_ in reversed(blocks))
        shown = next(payloads, None)
        if shown is not None and len(blocks) > 1 and not self._is_preferred(shown):
            shown = next(filter(self._is_preferred, payloads), shown)  # an earlier one, if that is preferred
        has_changed = roster.put(name, shown)
        if not blocks:
            del self._blocks[place, name]
        if not roster.people:
            del self.rosters[place]
        return has_changed

    @property
    def hubs(self) -> set[str]:
        """The hubs that have reported the entries."""
        return {hub_of(id_) for id_ in self.entries}

    def drop(self, hub: str, *, but: AbstractSet[str] = frozenset()) -> bool:
        """Remove the entries of a hub except some; return whether a roster has changed."""
        gone = [entry for id_, entry in self.entries.items() if hub_of(id_) == hub and id_ not in but]
        # An entry without a payload removes the one with its id.
        changes = [self.put(Entry(entry.id, entry.place, entry.name)) for entry in gone]
        return any(changes)
