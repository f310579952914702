"""The sending side of a connection.

One task waits for the stream. What others queue while it is busy leaves in one piece. A lone small call, or a good part
of a burst, is sent at once where the stream allows it. That saves a wake-up of the task, and the other side can start.
The task does the same with the rest of a burst. What is not taken at once is left to the task, so a cancelled call
never leaves half a frame behind.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.mux import Session

    from .event_loop import Wakeup

_BATCH: Final = 32
"""Calls, or small pieces of a stream, that are worth a write of their own: the other side can start meanwhile."""

_LARGE: Final = 64 * 1024
"""Bytes from which on more of a large transfer may follow, which has to let other tasks run."""

_KEPT: Final = 8 * 1024 * 1024


@cache
def tune_malloc() -> None:
    """Let this process keep some megabytes of freed memory. Called at its first large message or byte stream.

    By default glibc returns free memory at the end of the heap to the kernel from 128 KiB on. So each large message,
    and every few chunks of a transfer, would get fresh pages, which costs a third of the time of a request of 1 MB.
    Once a larger block was freed, glibc keeps twice its size. Other C libraries do not mind.
    """
    bytes(_KEPT)


class Writer:
    """Takes bytes from the session to the stream."""

    __slots__ = ("_busy", "_queued", "_send", "_send_now", "_session", "_unsent", "_work", "watched")

    def __init__(
        self,
        session: Session,
        *,
        send: Callable[[bytes], Awaitable[object]],
        send_now: Callable[[bytes], int] | None,
        wakeup: Wakeup,
    ) -> None:
        """Send by ``send_now``, which takes what it can at once and returns how much, else by ``send``."""
        self.watched = False
        """Whether `run` reports each time that all is written, also by `flush`."""
        self._session = session
        self._send = send
        self._work = wakeup
        self._busy = False
        self._queued = 0
        self._unsent = b""
        self._send_now = send_now

    def wake(self) -> None:
        """Let `run` look for something to write or to report."""
        self._work.wake()

    def flush(self, *, alone: bool) -> None:
        """Write what the session has: at once if it is ``alone`` or much, else together with what follows."""
        if self._busy or self._unsent:
            return  # `run` looks again when it has written what it has
        self._queued += 1
        if self._send_now is None or not (alone or self._queued >= _BATCH):
            if self._queued == 1:  # one wake-up is enough for all that follows before `run` runs
                self._work.wake()
            return
        self._queued = 0
        if data := self._session.bytes_to_send():
            self._unsent = data[self._send_now(data) :]
        if self._unsent or self.watched or self._session.has_bytes_to_send:
            self._work.wake()

    def flush_bulk(self) -> None:
        """Write a large piece of a byte stream. What the kernel takes at once needs no wake-up of the task."""
        self.flush(alone=True)

    def flush_more(self) -> None:
        """Write a small piece of a byte stream, together with others that follow in this loop iteration."""
        self.flush(alone=False)

    async def run(self, written: Callable[[], None]) -> None:
        """Write until cancelled. Call ``written`` each time that nothing is left to write."""
        while True:
            self._queued = 0
            data = self._unsent or self._session.bytes_to_send()
            self._unsent = b""
            if not data:
                written()
                await self._work.wait()
                continue
            if len(data) >= _LARGE:
                tune_malloc()
            elif self._send_now is not None:
                data = data[self._send_now(data) :]
            if data:
                self._busy = True
                await self._send(data)
                self._busy = False
