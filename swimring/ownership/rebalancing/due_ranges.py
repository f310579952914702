"""The ranges of the ring whose copies have to be transferred, and how a change of the ring yields them.

A *point* is a position on the ring at which the owner changes. Between two neighbouring points, all keys have the same
keepers. So one look-up in the ring serves all of them, and a range that is due takes no memory for each key.

The store divides its copies into *parts*, each of which covers a range of positions. It has each copy as a byte string,
its *entry*, which begins with the position. A range is ``(start, end)`` without the end, and `CIRCLE` is the end of the
ring. ``ring.bounds`` has the sorted points, and ``ring.points`` is their number.
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from swimring._internal.value_class import value_class
from swimring.ring import CIRCLE, HashRing
from swimring.state import PackedCopies, Part, Range, index_of, position_in

WHOLE_RING: Final[Range] = 0, CIRCLE
_FEW_POINTS: Final = 64
"""The most points in a part that are looked up one by one. That takes less time than sorting the keys of the part."""


class DueRanges:
    """By service, the ranges that are due.

    They are worked off in *laps*, each of which goes around the ring once. A range that is added waits for the next
    lap, so ranges that keep coming back cannot starve others. The ranges of a lap are sorted, and do not overlap.
    """

    def __init__(self) -> None:
        self._lap: dict[str, deque[Range]] = {}
        self._waiting: dict[str, list[Range]] = {}
        self.next_lap_at = math.inf
        """When the first waiting range is due. The others come along, since an early transfer does no harm."""

    def __bool__(self) -> bool:
        return bool(self._lap or self._waiting)

    @property
    def is_in_lap(self) -> bool:
        """Whether the current lap has ranges left."""
        return bool(self._lap)

    def spans(self) -> Iterator[tuple[str, Range]]:
        """Yield services with ranges that together cover all that is due, now or later."""
        for table in (self._lap, self._waiting):
            for service, ranges in table.items():
                yield service, (ranges[0][0], ranges[-1][1])

    def add(self, service: str, ranges: Sequence[Range], *, at: float) -> None:
        """Make these ranges due by the time ``at``."""
        if ranges:
            self._waiting[service] = _merged([*self._waiting.get(service, ()), *ranges])
            self.next_lap_at = min(self.next_lap_at, at)

    def hurry(self, *, now: float) -> None:
        """Make all waiting ranges due."""
        if self._waiting:
            self.next_lap_at = min(self.next_lap_at, now)

    def begin_lap(self) -> None:
        """Begin a lap with all waiting ranges. The last lap has ended."""
        self._lap = {service: deque(ranges) for service, ranges in self._waiting.items()}
        self._waiting = {}
        self.next_lap_at = math.inf

    def first(self) -> tuple[str, int]:
        """Return the service whose next range comes first, and where it begins. So all services advance together."""
        position, service = min((ranges[0][0], service) for service, ranges in self._lap.items())
        return service, position

    def take(self, service: str, *, before: int) -> list[Range]:
        """Remove and return what the lap has of ``service`` before a position."""
        ranges = self._lap[service]
        taken = []
        while ranges and ranges[0][0] < before:
            start, end = ranges.popleft()
            if end > before:
                ranges.appendleft((before, end))
            taken.append((start, min(end, before)))
        if not ranges:
            del self._lap[service]
        return taken


def _merged(ranges: Iterable[Range]) -> list[Range]:
    merged: list[Range] = []
    for start, end in sorted(ranges):
        if merged and start <= merged[-1][1]:
            last_start, last_end = merged[-1]
            merged[-1] = last_start, max(last_end, end)
        else:
            merged.append((start, end))
    return merged


@value_class
class RingChange:
    """What has happened to the ring of one service since its copies were last compared with it."""

    ring: HashRing
    earlier: Sequence[HashRing | None]
    """All other rings since then, not only the first: a checkpoint between two changes went to the replicas of that
    moment. None stands for a time at which the service had no ring."""
    restarted: frozenset[str]
    """The members that have restarted, and so have lost their copies."""

    def affects(self, position: int, replicas: int) -> bool:
        """Return whether a keeper may lack a copy at ``position``, because the keepers have changed or restarted.

        If that is true for some number of ``replicas``, it is true for any greater one.
        """
        keepers = self.ring.keepers_at(position, replicas + 1)
        if not self.restarted.isdisjoint(keepers):
            return True
        for ring in self.earlier:
            keepers_then = () if ring is None else ring.keepers_at(position, replicas + 1)
            if keepers_then != keepers:
                return True
        return False

    def affected_ranges(self, part: Part, start: int, replicas: int) -> list[Range]:
        """Return ranges that have all affected copies of a ``part`` from the position ``start`` on."""
        rings = [ring for ring in (self.ring, *self.earlier) if ring is not None]
        points = max(bisect_right(ring.bounds, part.end) - bisect_right(ring.bounds, start) for ring in rings)
        # In a large cluster, most ranges between two points have no copy on this node. With many points, the loop
        # therefore jumps from key to key, and skips the empty ranges.
        entries = part.in_order().entries if points > _FEW_POINTS else None
        ranges = []
        while start < part.end:
            if entries is not None:
                index = index_of(entries, start)
                if index == len(entries):
                    break
                start = position_in(entries[index])
            end = min(part.end, *(_next_point(ring, start) for ring in rings))
            if self.affects(start, replicas):
                ranges.append((start, end))
            start = end
        return ranges


def _next_point(ring: HashRing, position: int) -> int:
    """Return the first point after ``position``, or the end of the ring."""
    index = bisect_right(ring.bounds, position)
    return ring.bounds[index] if index < ring.points else CIRCLE


def cut_at_points(ring: HashRing, copies: PackedCopies) -> Iterator[tuple[int, slice]]:
    """Yield each run of ``copies`` that have the same keepers: the position of the first one, and their indexes."""
    begin = 0
    while begin < len(copies):
        position = position_in(copies.entries[begin])
        end = index_of(copies.entries, _next_point(ring, position))
        yield position, slice(begin, end)
        begin = end


def ranges_around(ring: HashRing, copies: PackedCopies) -> list[Range]:
    """Return ranges that have these ``copies``, and no copy with other keepers."""
    return [(first, position_in(copies.entries[run.stop - 1]) + 1) for first, run in cut_at_points(ring, copies)]
