"""A priority queue of keys, each with one time that can change: a binary heap with lazy deletion."""

import heapq
import math
from typing import Any


class KeyTimes[Key: tuple[Any, ...]]:
    """Keys in the order of their times."""

    def __init__(self) -> None:
        self._times: dict[Key, float] = {}
        self._heap: list[tuple[float, Key]] = []
        """An entry counts only if its time is the one in `_times`."""

    def __len__(self) -> int:
        return len(self._times)

    def time_of(self, state_key: Key) -> float:
        """Return the time of a key; infinite if it has none."""
        return self._times.get(state_key, math.inf)

    @property
    def first_time(self) -> float:
        """The earliest time; infinite without a key."""
        while self._heap:
            time, state_key = self._heap[0]
            if self._times.get(state_key) == time:
                return time
            heapq.heappop(self._heap)
        return math.inf

    def put(self, state_key: Key, time: float) -> None:
        """Enter a key, or replace its time."""
        self._times[state_key] = time
        heapq.heappush(self._heap, (time, state_key))
        # A reminder that each call puts off leaves an obsolete entry each time. Rebuild when those are the majority.
        if len(self._heap) > 2 * len(self._times) + 64:
            self._heap = [(time, state_key) for state_key, time in self._times.items()]
            heapq.heapify(self._heap)

    def discard(self, state_key: Key) -> None:
        """Remove a key, if it has a time."""
        self._times.pop(state_key, None)

    def pop(self) -> Key | None:
        """Remove the key with the earliest time, and return it; None without a key."""
        while self._heap:
            time, state_key = heapq.heappop(self._heap)
            if self._times.get(state_key) == time:
                del self._times[state_key]
                return state_key
        return None
