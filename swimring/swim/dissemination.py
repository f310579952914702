"""The queue of rumours: which ones a packet carries, in which order, and how often each is sent.

At most one per member is queued, the newest. Each packet takes first the rumour about its receiver, so that a suspected
member can refute at once. Then come the rumours sent least often; of those, the largest that still fits, then the
newest. A rumour leaves the queue when it has been in as many packets as the limit says.
"""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, TypeAlias

from .member import Member, Rumour, Status


@dataclass(slots=True, eq=False)
class _Queued:
    rumour: Rumour
    size: int
    number: int
    """Counts up with each queued rumour, so a newer one has a higher number."""
    sent: int = 0


_Batch: TypeAlias = list[_Queued]
"""Rumours of one size that were sent equally often, the oldest first. A *bucket* is such a list within the queue."""
_Tier: TypeAlias = dict[int, _Batch]
"""All rumours that were sent equally often, by their size."""
_number: Final = attrgetter("number")


class Dissemination:
    """The rumours still to be sent: at most one for each member, as a newer rumour replaces an older one.

    Rumours of equal size that were sent equally often are kept in order, so that a packet takes slices of a few lists.
    Choosing rumours one by one would take a fifth of all processor time in a cluster of a thousand members.
    """

    def __init__(self) -> None:
        self._queued: dict[str, _Queued] = {}
        self._tiers: dict[int, _Tier] = {}
        """By how often their rumours were sent."""
        self._sizes: dict[int, int] = {}
        """How many rumours have each size. A packet is full when the smallest does not fit."""
        self._count = 0

    def __len__(self) -> int:
        return len(self._queued)

    def __contains__(self, name: object) -> bool:
        return name in self._queued

    def get(self, name: str) -> Rumour | None:
        """Return the queued rumour about the member ``name``."""
        queued = self._queued.get(name)
        return None if queued is None else queued.rumour

    def put(self, rumour: Rumour) -> None:
        """Queue ``rumour`` in place of an older one about the same member."""
        name = rumour.member.name
        self.discard(name)
        self._count += 1
        queued = _Queued(rumour, len(rumour.encoded), self._count)
        self._queued[name] = queued
        self._sizes[queued.size] = self._sizes.get(queued.size, 0) + 1
        self._bucket(0, queued.size).append(queued)

    def mark_sent(self, records: Iterable[Member], *, sent: int) -> None:
        """Count the unsent rumours with these ``records`` as if each had been sent ``sent`` times, at least once."""
        aged = {id(record) for record in records}
        fresh = self._tiers.pop(0, {})
        for size, bucket in fresh.items():
            batch = [queued for queued in bucket if id(queued.rumour.member) in aged]
            for queued in batch:
                queued.sent = sent
            if batch:
                _merge(batch, self._bucket(sent, size))
            rest = [queued for queued in bucket if not queued.sent]
            if rest:
                self._bucket(0, size).extend(rest)

    def discard(self, name: str) -> None:
        """Remove the rumour about ``name``, if there is one."""
        queued = self._queued.pop(name, None)
        if queued is not None:
            self._unlink(queued)
            self._count_removed(queued.size, 1)

    def _count_removed(self, size: int, count: int) -> None:
        left = self._sizes.pop(size) - count
        if left:
            self._sizes[size] = left

    def _bucket(self, sent: int, size: int) -> _Batch:
        return self._tiers.setdefault(sent, {}).setdefault(size, [])

    def _unlink(self, queued: _Queued) -> None:
        tier = self._tiers[queued.sent]
        bucket = tier[queued.size]
        del bucket[bisect_left(bucket, queued.number, key=_number)]
        if not bucket:
            del tier[queued.size]

    def take(self, *, budget: int, limit: int, receiver: str = "", besides: tuple[str, ...] = ()) -> list[Rumour]:
        """Return the rumours for one packet of at most ``budget`` bytes, and count them as sent.

        Args:
            budget: bytes left in the packet.
            limit: how often a rumour is sent before it is dropped.
            receiver: name of the member the packet goes to. It does not need the rumour that it is alive.
            besides: names of members about which the packet already has a rumour.
        """
        if not self._queued:
            return []
        chosen, batches = self._take_prioritised(receiver, besides, budget)
        budget -= sum(len(rumour.encoded) for rumour in chosen)
        smallest = min(self._sizes, default=0)
        for sent in sorted(self._tiers):
            if budget < smallest:
                break
            tier = self._tiers[sent]
            for batch in _take_fitting(tier, budget):
                budget -= batch[0].size * len(batch)
                batches.append(batch)
                chosen += [queued.rumour for queued in reversed(batch)]
            if not tier:
                del self._tiers[sent]
        for batch in batches:
            self._put_back(batch, limit=limit)
        return chosen

    def _take_prioritised(
        self, receiver: str, besides: tuple[str, ...], budget: int
    ) -> tuple[list[Rumour], list[_Batch]]:
        """Take out the rumours about ``receiver`` and ``besides``; return those to send, and all to count as sent.

        The receiver need not be told that it is alive, and the packet has those about ``besides`` already. They count
        as sent all the same. Otherwise a rumour would never leave the queue in a cluster of two.
        """
        chosen: list[Rumour] = []
        batches: list[_Batch] = []
        for name in dict.fromkeys((receiver, *besides)):
            queued = self._queued.get(name)
            if queued is None:
                continue
            is_sent = name not in besides and queued.rumour.member.status is not Status.ALIVE
            if is_sent and queued.size > budget:
                continue
            if is_sent:
                chosen.append(queued.rumour)
                budget -= queued.size
            self._unlink(queued)
            batches.append([queued])
        return chosen, batches

    def _put_back(self, batch: _Batch, *, limit: int) -> None:
        size = batch[0].size
        sent = batch[0].sent + 1
        if sent >= limit:
            for queued in batch:
                del self._queued[queued.rumour.member.name]
            self._count_removed(size, len(batch))
            return
        for queued in batch:
            queued.sent = sent
        _merge(batch, self._bucket(sent, size))


def _merge(batch: _Batch, bucket: _Batch) -> None:
    """Merge ``batch`` into ``bucket``, both in order. It moves whole runs, where sorting would compare each item."""
    done = position = 0
    while done < len(batch):
        position = bisect_left(bucket, batch[done].number, position, key=_number)
        run = bisect_left(batch, bucket[position].number, done, key=_number) if position < len(bucket) else len(batch)
        bucket[position:position] = batch[done:run]
        position = position + run - done
        done = run


def _take_fitting(tier: _Tier, budget: int) -> list[_Batch]:
    """Move what fits into ``budget`` out of ``tier``: the largest size first, within a size the newest."""
    taken = []
    for size in sorted(tier, reverse=True):
        if size > budget:
            continue
        bucket = tier[size]
        batch = bucket[-(budget // size) :]
        taken.append(batch)
        budget -= size * len(batch)
        if len(batch) == len(bucket):
            del tier[size]
        else:
            del bucket[-len(batch) :]
    return taken
