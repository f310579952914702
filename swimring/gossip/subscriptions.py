"""Bounded queues of membership events. A listener that falls behind gets a snapshot in place of the lost events."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import trio

from swimring.swim import Resynced

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.swim import Member, MemberEvent

E = TypeVar("E")

QUEUE_LIMIT: Final = 256


class Subscription(Generic[E]):
    """The events that one listener has not taken yet. Iterate it; it ends with the gossiper.

    Holds at most 256 events. The next one replaces them all by `Resynced`, with the members at the time when it is
    taken.
    """

    def __init__(self, members: Callable[[], tuple[Member, ...]]) -> None:
        """Start empty. ``members`` returns the members for `Resynced`."""
        self._members = members
        self._events: deque[E] = deque()
        self._overflowed = False
        self._closed = False
        self._news = trio.Event()

    def put(self, event: E) -> None:
        """Queue ``event`` without blocking."""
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
        await trio.lowlevel.checkpoint()
        while not self._events and not self._overflowed:
            if self._closed:
                raise StopAsyncIteration
            self._news = trio.Event()
            await self._news.wait()
        if self._overflowed:
            self._overflowed = False
            return Resynced(members=self._members())
        return self._events.popleft()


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
