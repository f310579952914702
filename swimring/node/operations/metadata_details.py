"""Fetches and caches the *details* of other members: the part of their metadata that is too large for gossip.

A member gossips only a hash of its details. The cache is keyed by that hash, so a change needs no invalidation: it
simply has another key.
"""

from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

from swimring.builtin import NAMESPACE
from swimring.rpc import NodeRouter, outgoing
from swimring.swim import Details, Member

MAX_CACHED: Final = 64
"""Members whose details are cached, at most 64 KiB each. The least recently used one is dropped first."""


class MetadataCache:
    """Fetches details and caches them by their hash, which each member announces by gossip."""

    def __init__(self, mine: Details) -> None:
        """``mine`` are the details of this node."""
        self.mine = mine
        self._cached: OrderedDict[bytes, Details] = OrderedDict()
        self._fetching: dict[tuple[str, bytes], trio.Lock] = {}

    async def fetch(self, member: Member, router: NodeRouter) -> Details:
        """Return the details of ``member``, without a call if they are cached or its record announces none.

        Concurrent requests for the same details wait for the first one. If it fails or is cancelled, the next one
        makes the call.

        Raises:
            CallError: the call failed.
            RemoteProtocolError: the answer is malformed.
        """
        digest = member.metadata.details
        if not digest:
            return Details()
        if (cached := self._known(digest)) is not None:
            return cached
        async with self._one_at_a_time(member.name, digest):
            if (cached := self._known(digest)) is not None:
                return cached
            out = outgoing({"ns": NAMESPACE, "cmd": "details"}, idempotent=True)
            found = Details.from_wire(await router.request_at(member.name, out))
            self._cached[found.digest] = found  # its own hash: they may be newer than the record
            while len(self._cached) > MAX_CACHED:
                self._cached.popitem(last=False)
            return found

    def _known(self, digest: bytes) -> Details | None:
        if digest in self._cached:
            self._cached.move_to_end(digest)
        return self._cached.get(digest)

    @asynccontextmanager
    async def _one_at_a_time(self, name: str, digest: bytes) -> AsyncIterator[None]:
        lock = self._fetching.setdefault((name, digest), trio.Lock())
        try:
            async with lock:
                yield
        finally:
            waiting = lock.statistics()
            if not waiting.locked and not waiting.tasks_waiting:
                self._fetching.pop((name, digest), None)
