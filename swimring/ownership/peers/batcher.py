"""Batches of items for each peer: one request per peer is in flight, and items that arrive meanwhile share the next.

So no item waits longer than for one reply, and batches grow with the load.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final

import trio

from swimring._internal.clean_tasks import start_clean

MAX_BYTES: Final = 256 * 1024
"""In one message, unless a single item is larger."""


def portions[T](items: Iterable[T], cost: Callable[[T], int], *, at_once: int) -> Iterator[list[T]]:
    """Split ``items`` into parts of at most ``at_once`` items and, by ``cost``, `MAX_BYTES`, but at least one item."""
    portion: list[T] = []
    size = 0
    for item in items:
        if len(portion) == at_once or (portion and size + cost(item) > MAX_BYTES):
            yield portion
            portion = []
            size = 0
        portion.append(item)
        size += cost(item)
    if portion:
        yield portion


class PeerBatcher[T]:
    """A queue and a sending task for each peer that has queued items.

    The queues are unbounded here: the callers of `put` bound them.
    """

    def __init__(
        self,
        send: Callable[[str, list[T]], Awaitable[None]],
        *,
        cost: Callable[[T], int],
        max_items: int,
        nursery: trio.Nursery,
    ) -> None:
        """Call ``send(peer, batch)`` with at most ``max_items`` and, by ``cost``, `MAX_BYTES`, or a single item."""
        self._send = send
        self._cost = cost
        self._max_items = max_items
        self._nursery = nursery
        self._queues: dict[str, deque[T]] = {}

    def queued(self, peer: str) -> int:
        """Return the number of queued items for ``peer``, without those in flight."""
        return len(self._queues.get(peer, ()))

    def put(self, peer: str, item: T) -> None:
        """Queue ``item`` for ``peer``."""
        queue = self._queues.get(peer)
        if queue is None:
            queue = self._queues[peer] = deque()
            start_clean(self._nursery, self._send_queue, peer, queue, name="swimring batches")
        queue.append(item)

    async def _send_queue(self, peer: str, queue: deque[T]) -> None:
        while queue:
            await self._send(peer, self._take_batch(queue))
        del self._queues[peer]

    def _take_batch(self, queue: deque[T]) -> list[T]:
        batch = [queue.popleft()]
        size = self._cost(batch[0])
        while queue and len(batch) < self._max_items and (size := size + self._cost(queue[0])) <= MAX_BYTES:
            batch.append(queue.popleft())
        return batch
