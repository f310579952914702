"""The pace at which a node moves stored states to other nodes in the background, so that calls do not suffer.

`HeadStart` delays these transfers after a change of the ring, `Lanes` bounds the requests in flight to each peer, and
`Bandwidth` bounds the bytes per second.
"""

import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

LANE_WIDTH: Final = 4
"""Requests in flight to one peer. More would delay the calls that the peer serves."""
MAX_WAITING: Final = 32 * 1024 * 1024
"""The lanes are full when so many bytes are in flight or wait, for all peers together."""


class HeadStart:
    """A delay of transfers after a change of the ring, so that the keys for which callers wait can move first."""

    def __init__(self) -> None:
        self.ends_at = -math.inf

    def begin(self, seconds: float) -> None:
        """Hold back further transfers for so many seconds."""
        self.ends_at = trio.current_time() + seconds

    async def wait_over(self) -> None:
        """Wait until transfers may go on."""
        await trio.lowlevel.checkpoint()
        while trio.current_time() < self.ends_at:  # noqa: ASYNC110 - `begin` may move this time while we sleep
            await trio.sleep_until(self.ends_at)


class Lanes:
    """For each peer, a *lane*: a queue of requests of its own, so that a slow peer delays only its own requests."""

    def __init__(self) -> None:
        self._slots: dict[str, trio.Semaphore] = {}
        self._bytes = Counter[str]()

    @property
    def are_full(self) -> bool:
        """Whether so much waits for slow peers that the sender has to wait as well."""
        return self._bytes.total() >= MAX_WAITING

    @asynccontextmanager
    async def enter(self, peer: str, *, size: int) -> AsyncIterator[None]:
        """Wait for a slot in the lane of ``peer``, in order to send ``size`` bytes, at least one."""
        if peer not in self._slots:
            self._slots[peer] = trio.Semaphore(LANE_WIDTH)
        self._bytes[peer] += size
        try:
            async with self._slots[peer]:
                yield
        finally:
            self._bytes[peer] -= size
            if not self._bytes[peer]:
                del self._bytes[peer]
                del self._slots[peer]


class Bandwidth:
    """An average rate in bytes per second, which background transfers share with copies that callers wait for.

    The latter are counted but not delayed; background transfers wait until the average is met again.
    """

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._free_at = 0.0
        self._lock = trio.Lock()
        self.bytes_sent = 0

    def count(self, size: int) -> None:
        """Count bytes that are about to be sent."""
        self.bytes_sent += size
        self._free_at = max(trio.current_time(), self._free_at) + size / self._rate

    async def wait_capacity(self) -> None:
        """Wait until the bytes counted so far fit the rate. The caller must `count` its own before its next await."""
        async with self._lock:
            while trio.current_time() < self._free_at:  # noqa: ASYNC110 - `count` may move this time while we sleep
                await trio.sleep_until(self._free_at)
