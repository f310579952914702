"""Compares two hash rings, to find the keys that change their nodes when a member joins or leaves.

A ring is a circle of 2^64 positions, and each key hashes to one of them. So the answer is a list of ranges of
positions, however many keys there are. `moved_ranges` has those with another owner. `reassigned_ranges` also has those
with other replicas, whose copies have to be moved as well.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from swimring.errors import ConfigError

from .hashring import CIRCLE, HashRing


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """One range of positions whose owner differs between two rings: ``start <= position < end``.

    ``0 <= start < end <= 2**64``. A range that crosses position 0 is two moves, so that a plain comparison suffices.
    All positions of a range have the same old owner and the same new owner.
    """

    start: int
    """The first position."""
    end: int
    """One past the last position."""
    source: str | None
    """The owner in the old ring; None if that ring is empty."""
    target: str | None
    """The owner in the new ring; None if that ring is empty."""

    def __contains__(self, position: object) -> bool:
        """Whether ``position`` (see `HashRing.position`) is in the range."""
        return isinstance(position, int) and self.start <= position < self.end

    @property
    def share(self) -> float:
        """The fraction of the circle that this range covers."""
        return (self.end - self.start) / CIRCLE


def moved_ranges(old: HashRing, new: HashRing) -> tuple[Move, ...]:
    """Return the ranges whose owner differs between ``old`` and ``new``, in order.

    The ranges do not overlap, and adjacent ones with the same owners are merged. A key has moved if and only if its
    position is in one of them.

    Raises:
        ConfigError: the rings have different seeds, so their positions cannot be compared.
    """
    if old.seed != new.seed:
        raise ConfigError("rings", "two seeds", "only rings of one cluster can be compared")
    moves: list[Move] = []
    for start, end, source, target in _overlaps(_whole_circle(old), _whole_circle(new)):
        if source == target:
            continue
        last = moves[-1] if moves else None
        if last and last.end == start and (last.source, last.target) == (source, target):
            moves[-1] = Move(start=last.start, end=end, source=source, target=target)
        else:
            moves.append(Move(start=start, end=end, source=source, target=target))
    return tuple(moves)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reassignment:
    """One range of positions whose owner or replicas differ between two rings, with bounds as in `Move`."""

    start: int
    """The first position."""
    end: int
    """One past the last position."""
    before: tuple[str, ...]
    """The owner and the replicas in the old ring, nearest first; fewer if that ring has fewer nodes."""
    after: tuple[str, ...]
    """The owner and the replicas in the new ring."""

    def __contains__(self, position: object) -> bool:
        """Whether ``position`` (see `HashRing.position`) is in the range."""
        return isinstance(position, int) and self.start <= position < self.end


def reassigned_ranges(old: HashRing, new: HashRing, *, copies: int) -> tuple[Reassignment, ...]:
    """Return the ranges whose owner or nearest ``copies`` replicas differ, in order, adjacent equal ones merged.

    The time is proportional to the number of points of both rings, however few ranges differ.

    Raises:
        ConfigError: the rings have different seeds, so their positions cannot be compared.
    """
    if old.seed != new.seed:
        raise ConfigError("rings", "two seeds", "only rings of one cluster can be compared")
    found: list[Reassignment] = []
    for start, end, before, after in _overlaps(old.spans(1 + copies), new.spans(1 + copies)):
        if before == after:
            continue
        last = found[-1] if found else None
        if last and last.end == start and (last.before, last.after) == (before, after):
            found[-1] = Reassignment(start=last.start, end=end, before=before, after=after)
        else:
            found.append(Reassignment(start=start, end=end, before=before, after=after))
    return tuple(found)


def _overlaps[T](before: Iterator[tuple[int, T]], after: Iterator[tuple[int, T]]) -> Iterator[tuple[int, int, T, T]]:
    """Merge two partitions of the circle. For each common piece, yield its start, its end and its value in both."""
    old_end, source = next(before)
    new_end, target = next(after)
    start = 0
    while True:
        end = min(old_end, new_end)
        yield start, end, source, target
        if end == CIRCLE:
            return
        start = end
        if old_end == end:
            old_end, source = next(before)
        if new_end == end:
            new_end, target = next(after)


def _whole_circle(ring: HashRing) -> Iterator[tuple[int, str | None]]:
    if not ring:
        yield CIRCLE, None
    for _, end, owner in ring.ranges():
        yield end, owner
