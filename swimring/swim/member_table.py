"""The table in which a node keeps its record of each member, by name.

Gossip reads it in two further ways, many times a second and with up to thousands of members. It picks some members at
random (`MemberTable.sample`). And it walks through the names in their order, from this node's own, as if they formed a
circle (`neighbours`, `successors`). That circle has nothing to do with the hash ring of keys. A sorted list of the
names beside the dictionary makes both cheap.
"""

from bisect import bisect, insort
from collections.abc import Callable, Iterator
lazy import random

from .member import Member, Status


class MemberTable(dict[str, Member]):
    """One record for each name, this node's included. `put` and `drop` keep the names sorted."""

    def __init__(self, me: Member) -> None:
        """Start with the record of this node."""
        super().__init__({me.name: me})
        self._my_name = me.name
        self._names = [me.name]
        self._sorted: tuple[Member, ...] | None = None

    @property
    def in_order(self) -> tuple[Member, ...]:
        """All records, sorted by name."""
        if self._sorted is None:
            self._sorted = tuple([self[name] for name in self._names])
        return self._sorted

    def put(self, member: Member) -> Member | None:
        """Store ``member`` and return the record that it replaces, if any."""
        before = self.get(member.name)
        self[member.name] = member
        if before is None:
            insort(self._names, member.name)
        self._sorted = None
        return before

    def drop(self, members: list[Member]) -> None:
        """Remove these records."""
        for member in members:
            del self[member.name]
        self._names = sorted(self)
        self._sorted = None

    def neighbours(self, step: int) -> Iterator[Member]:
        """Yield all other records by name, starting next to ours: upwards (1) or downwards (-1), wrapping around."""
        here = bisect(self._names, self._my_name) - 1
        count = len(self._names)
        for distance in range(1, count):
            yield self[self._names[(here + step * distance) % count]]

    def successors(self, count: int) -> list[Member]:
        """Return the next active members by name, up to the first that is alive, and at most ``count``.

        A suspect may not receive what it is sent, so an update that goes around this ring skips past it.
        """
        found: list[Member] = []
        for member in self.neighbours(1):
            if not member.status.active:
                continue
            found.append(member)
            if len(found) == count or member.status is Status.ALIVE:
                break
        return found

    def sample(self, rng: random.Random, count: int, wanted: Callable[[Member], bool]) -> list[Member]:
        """Return up to ``count`` random records of other members for which ``wanted`` is true, all equally likely.

        It looks at few records if most are wanted, and at all of them if few are.
        """
        me = self[self._my_name]
        chosen: dict[str, Member] = {}
        # First draw at random a few times. Only if that finds too few, look at all records.
        for _attempt in range(3 * count + 1):
            if len(chosen) == count:
                return list(chosen.values())
            member = self[self._names[int(rng.random() * len(self._names))]]
            if member is not me and wanted(member):
                chosen[member.name] = member
        rest = [record for record in self.values() if record is not me and record.name not in chosen and wanted(record)]
        return [*chosen.values(), *rng.sample(rest, min(len(rest), count - len(chosen)))]
