"""A *bulkhead* bounds the calls and lanes that run at once.

Each declaration has its own. So reminders that wait for a slow bank delay no others. Unless the program has chosen the
bound, an attempt that hangs gives its slot to a waiting key.

Whoever frees a slot lets `ReminderDispatcher._fill_slots` pass it on.
"""

import heapq
import math
from typing import Final

import trio

from swimring.state import Scheduled

RETRY_PAUSE: Final = 5.0
"""Seconds until the next call, if one has ended before its key could begin an attempt."""
SLOT_FOR: Final = 5.0
"""Seconds after which a running attempt gives up its slot, unless the program has set ``reminders_at_once``."""


class Bulkhead:
    """The slots for the calls of one declaration, and the due keys that wait for a slot."""

    def __init__(self, slots: int, *, is_strict: bool) -> None:
        self._slots = slots
        self.is_strict: Final = is_strict
        self.holders: Final[set[Scheduled]] = set()
        self._queue: list[tuple[float, Scheduled]] = []
        """A heap, by the time at which each key was due."""
        self._dequeued = trio.lowlevel.ParkingLot()

    @property
    def has_queue(self) -> bool:
        """Whether a key waits for a slot."""
        return bool(self._queue)

    @property
    def has_free_slot(self) -> bool:
        """Whether a further call or lane may begin."""
        return len(self.holders) < self._slots

    @property
    def first_due(self) -> float:
        """When the first key in the queue was due; infinite without one."""
        if not self._queue:
            return math.inf
        due, _ = self._queue[0]
        return due

    def enqueue(self, state_key: Scheduled, *, due: float) -> None:
        """Let a key wait for a slot."""
        heapq.heappush(self._queue, (due, state_key))

    def dequeue(self) -> Scheduled:
        """Remove and return the key that was due first."""
        _, state_key = heapq.heappop(self._queue)
        self._dequeued.unpark_all()
        return state_key

    async def wait_dequeued(self) -> None:
        """Wait for the next `dequeue`."""
        await self._dequeued.park()
