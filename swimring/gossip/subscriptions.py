"""The queues behind ``node.events()``, one for each listener, of events such as a member that joins or dies.

Gossip cannot wait for a slow listener, so each queue is bounded. A listener that falls behind gets one `Resynced`, a
snapshot of all members, in place of the events that it has lost.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import trio
from trio_util import RepeatedEvent

from swimring.swim import Member, MemberEvent, Resynced

QUEUE_LIMIT: Final = 256


@dataclass(frozen=True)
class _Unfinished[E]:
    """Events that are computed as the listener takes them. They stay in the queue if the listener is cancelled."""

    slices: Iterator[E | None]


class Subscription[E]:
    """The events that one listener has not taken yet. Iterate it; it ends with the gossiper.

    Holds at most 256 events. The next one replaces them all by `Resynced`, with the members at the time when it is
    taken.
    """

    def __init__(self, members: Callable[[], tuple[Member, ...]]) -> None:
        """Start empty. ``members`` returns the members for `Resynced`."""
        self._members = members
        self._events: deque[E | _Unfinished[E]] = deque()
        self._overflowed = False
        self._closed = False
        self._news = RepeatedEvent()

    def put(self, event: E) -> None:
        """Queue ``event`` without blocking."""
        self._append(event)

    def put_slices(self, slices: Iterator[E | None]) -> None:
        """Queue the events of an iterator that may take long to compute them, without blocking the event loop.

        The node uses this for the ranges of keys that it gains or loses when a ring changes. The iterator yields None
        after each slice of work. Events up to the first None are queued at once. Then the iterator itself is queued,
        and the listener's task computes the rest, with a checkpoint between two slices.
        """
        for event in slices:
            if event is None:
                self._append(_Unfinished(slices))
                return
            self._append(event)

    def _append(self, event: E | _Unfinished[E]) -> None:
        if self._overflowed:
            return
        if len(self._events) >= QUEUE_LIMIT:
            self._events.clear()
            self._overflowed = True
        else:
            self._events.append(event)
        self._news.set()

    def close(self) -> None:
        """End the iteration after the events that are queued."""
        self._closed = True
        self._news.set()

    def __aiter__(self) -> Subscription[E]:
        return self

    async def __anext__(self) -> E | Resynced:
        while True:
            await trio.lowlevel.checkpoint()
            while not self._events and not self._overflowed:
                if self._closed:
                    raise StopAsyncIteration
                await self._news.wait()
            if self._overflowed:
                self._overflowed = False
                return Resynced(members=self._members())
            first = self._events.popleft()
            if not isinstance(first, _Unfinished):
                return first
            if (event := self._compute_slice(first)) is not None:
                return event

    def _compute_slice(self, unfinished: _Unfinished[E]) -> E | None:
        try:
            event = next(unfinished.slices)
        except StopIteration:
            return None
        self._events.appendleft(unfinished)
        return event


class Subscriptions:
    """All listeners of one gossiper."""

    def __init__(self, members: Callable[[], tuple[Member, ...]]) -> None:
        self._members = members
        self._listeners: set[Subscription[MemberEvent]] = set()
        self._closed = False

    def add(self) -> Subscription[MemberEvent]:
        """Add a listener, which receives all later events. There are none after `close`."""
        subscription: Subscription[MemberEvent] = Subscription(self._members)
        if self._closed:
            subscription.close()
        self._listeners.add(subscription)
        return subscription

    def discard(self, subscription: Subscription[MemberEvent]) -> None:
        """Remove a listener."""
        self._listeners.discard(subscription)

    def publish(self, event: MemberEvent) -> None:
        """Queue ``event`` for each listener."""
        for subscription in self._listeners:
            subscription.put(event)

    def close(self) -> None:
        """End the iterations of all listeners."""
        self._closed = True
        for subscription in self._listeners:
            subscription.close()
