"""A *near cache*: copies of cached values on the nodes that read them, so that a hot key costs no call to its owner.

A copy lasts for a fixed time. When a key is invalidated, a broadcast tells all nodes to drop their copies earlier. A
node that has missed a broadcast drops all its copies.

A value may become invalid while it is on its way:

    this node                            the owner
    `get` finds no copy, and asks -----> answers with the old value
    gets the broadcast <---------------- the key is invalidated
    gets the old value

So `put` keeps a value only if no invalidation has arrived since the `get`. Keys are stored and sent as short hashes.
"""

import copy
from collections import OrderedDict
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from swimring import Missed, NodeClosed, NodeView
from swimring.service.recipe_interface import start_clean

MOST: Final = 10_000
"""Copies that a node keeps. Beyond them the one that was fetched first goes."""
AT_ONCE: Final = 40
"""The most keys that fit into one broadcast. If more become invalid, the broadcast drops all copies instead."""
PAUSE: Final = 0.1
"""Seconds for which keys are collected for one broadcast."""
_HASH: Final = 8
"""Bytes of the hash of a key."""


class Fetch(NamedTuple):
    """When a node began to fetch a value, and how many invalidations it had seen by then."""

    began: float
    invalidations: int


class NearCopies[T]:
    """The copies on one node."""

    def __init__(self, node: NodeView, nursery: Any, *, name: str, keep: float) -> None:
        """Keep each copy for ``keep`` seconds. ``name`` is that of the broadcasts."""
        self._node = node
        self._nursery = nursery
        self._name = name
        self._keep = keep
        self._copies: OrderedDict[bytes, tuple[float, T]] = OrderedDict()
        """By the hash of its key, each value with the time at which it ends; the oldest first."""
        self._invalidations = 0
        self._listening: Any = None
        """An event from the first `get` on. It is set when this node receives broadcasts."""
        self._is_closed = False
        self._invalid: set[bytes] | None = None
        """The hashes for the next broadcast; None while no task is about to send one."""

    @property
    def count(self) -> int:
        """The number of copies that are new enough."""
        now = self._node.event_loop.now()
        return sum(until > now for until, _ in self._copies.values())

    async def get(self, key: str) -> tuple[T | None, Fetch]:
        """Return a copy that is new enough, or None; and what `put` needs if the value is fetched after this."""
        if self._listening is None and not self._is_closed:
            self._listening = self._node.event_loop.event()
            start_clean(self._nursery, self._listen, name="swimring near copies")
        if self._listening is not None:
            await self._listening.wait()
        until, value = self._copies.get(_hash(key), (0.0, None))
        fetch = Fetch(self._node.event_loop.now(), self._invalidations)
        if fetch.began >= until:
            return None, fetch
        # A caller that changes its value must not change that of the next one.
        return copy.deepcopy(value), fetch

    def put(self, key: str, value: T, *, known: Fetch) -> None:
        """Keep a copy, unless a key became invalid since `get`: the value may have been fetched before."""
        # The lifetime counts from the `get`, because the owner's answer may have been on its way for long.
        now = self._node.event_loop.now()
        hashed = _hash(key)
        until = known.began + self._keep
        if known.invalidations != self._invalidations or until <= now or self._is_closed:
            return
        self._copies[hashed] = until, copy.deepcopy(value)
        self._copies.move_to_end(hashed)
        while len(self._copies) > MOST or next(iter(self._copies.values()))[0] <= now:
            self._copies.popitem(last=False)

    def forget(self, key: str) -> None:
        """End the copy of ``key`` on this node."""
        self._forget([_hash(key)])

    def end(self, key: str) -> None:
        """End the copies of ``key`` on all nodes."""
        if self._is_closed:
            return
        if self._invalid is None:
            self._invalid = set()
            start_clean(self._nursery, self._broadcast, name="swimring near copies")
        self._invalid.add(_hash(key))

    async def _broadcast(self) -> None:
        loop = self._node.event_loop
        await loop.sleep_until(loop.now() + PAUSE)
        ended = self._invalid or set()
        self._invalid = None
        with suppress(NodeClosed):  # its copies go with it, and the others' by their time
            await self._node.broadcast(self._name, sorted(ended) if len(ended) <= AT_ONCE else None)

    async def _listen(self) -> None:
        try:
            async with self._node.broadcasts() as broadcasts:
                self._listening.set()
                async for broadcast in broadcasts:
                    if isinstance(broadcast, Missed):
                        self._forget(None)
                    elif broadcast.name == self._name:
                        self._forget(broadcast.payload)
        finally:
            self.close()

    def close(self) -> None:
        """Drop the copies and start no more tasks, because the node ends. Callers go on, and get the node's error."""
        self._is_closed = True
        self._forget(None)
        if self._listening is not None:
            self._listening.set()

    def _forget(self, hashes: list[bytes] | None) -> None:
        """Drop the copies with these hashes, or with None all copies."""
        self._invalidations += 1
        if hashes is None:
            self._copies.clear()
            return
        for hashed in hashes:
            self._copies.pop(hashed, None)


def _hash(key: str) -> bytes:
    return blake2b(key.encode(errors="surrogatepass"), digest_size=_HASH).digest()
