"""The queue of each direction of a WebSocket. Both are bounded, and closing one wakes all tasks that wait for it."""

import sys
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from .transport import Transport

MAX_UNREAD: Final = 10 * 1024 * 1024
"""Bytes of messages that a route has not read. Beyond them the connection is not read, so the client waits."""
_MESSAGE_COST: Final = 1024
"""Bytes that each unread message counts in addition, which also bounds their number."""
_MAX_CONTROL_FRAMES: Final = 256
"""Pings and pongs that wait for a client that does not read. Further ones are dropped."""


class Inbox:
    """The messages that the route has not read. It still gets them after `close`."""

    def __init__(self) -> None:
        """Begin empty."""
        self._messages = deque[str | bytes]()
        self._size = 0
        self._is_closed = False
        self._changed = trio.lowlevel.ParkingLot()

    @property
    def is_full(self) -> bool:
        """Whether `put` is waiting."""
        return self._size > MAX_UNREAD and not self._is_closed

    async def put(self, message: str | bytes) -> None:
        """Add a message unless the inbox is closed. Then wait while it is full."""
        if self._is_closed:
            return
        self._messages.append(message)
        self._size += sys.getsizeof(message) + _MESSAGE_COST
        self._changed.unpark_all()
        while self.is_full:
            await self._changed.park()

    async def take(self) -> str | bytes | None:
        """Wait for the next message. Return None if no more will come."""
        if self._messages or self._is_closed:
            await trio.lowlevel.checkpoint()
        while not self._messages:
            if self._is_closed:
                return None
            await self._changed.park()
        message = self._messages.popleft()
        self._size -= sys.getsizeof(message) + _MESSAGE_COST
        self._changed.unpark_all()
        return message

    async def wait_closed(self) -> None:
        """Wait for `close`."""
        while not self._is_closed:
            await self._changed.park()

    def close(self) -> None:
        """Accept no further message."""
        self._is_closed = True
        self._changed.unpark_all()

    def discard(self) -> None:
        """Close, and free the unread messages."""
        self.close()
        self._messages.clear()


class Outbox:
    """The frames that the connection has not taken: one message at most, and control frames.

    A sender waits *before* its frame is made, and the task in `write` finishes what the kernel does not take at once.
    So a cancelled send has sent nothing, and no cancellation of a route can leave half a frame on the connection.

    Attributes:
        is_closed: whether the last frame was put, or the connection has broken.
    """

    def __init__(self) -> None:
        """Begin empty. Nothing is written before `write` runs, so no frame overtakes the handshake."""
        self.is_closed = False
        self._frames = deque[bytes | memoryview]()
        self._write_now: Callable[[bytes], int] | None = None
        self._senders = trio.StrictFIFOLock()
        self._changed = trio.lowlevel.ParkingLot()

    async def wait_writable(self) -> None:
        """Wait until all frames are written, or the outbox is closed. Senders keep their order."""
        if not self._frames and not self._senders.locked():
            await trio.lowlevel.checkpoint_if_cancelled()
            return
        async with self._senders:
            while self._frames and not self.is_closed:
                await self._changed.park()

    def put(self, frame: bytes) -> None:
        """Write a frame, or queue it."""
        written = 0
        if self._write_now is not None and not self._frames:
            written = self._write_now(frame)
        if written < len(frame):
            self._frames.append(memoryview(frame)[written:])
            self._changed.unpark_all()

    def put_control(self, frame: bytes) -> None:
        """Put a ping or a pong, unless too many are waiting."""
        if len(self._frames) < _MAX_CONTROL_FRAMES:
            self.put(frame)

    def close(self) -> None:
        """Let `write` return after the queued frames."""
        self.is_closed = True
        self._changed.unpark_all()

    async def write(self, transport: Transport) -> None:
        """Write frames until the outbox is closed and empty.

        Raises:
            trio.BrokenResourceError: the connection has broken.
        """
        self._write_now = transport.write_now
        try:
            while self._frames or not self.is_closed:
                if self._frames:
                    await transport.write(self._frames[0])
                    self._frames.popleft()
                    self._changed.unpark_all()
                else:
                    await self._changed.park()
        finally:
            self._frames.clear()
            self.close()
