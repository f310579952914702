"""A read that outlives the task that waits for it.

A subscriber may wait for each message under a time limit that is shorter than a round trip. If the read of its backlog
ended with each such wait, it would never get a message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, TypeVar

from swimring import NodeClosed
from swimring.recipes._shared.user_errors import catch_error
from swimring.service.recipe_interface import can_detach

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring import Caller

T = TypeVar("T")


class _Attempt(Generic[T]):
    def __init__(self, caller: Caller, read: Callable[[], Awaitable[T]]) -> None:
        self._caller = caller
        self._read = read
        self.scope = caller.event_loop.scope()
        self.ended = caller.event_loop.event()
        self.result: list[T] = []
        self.failures: list[Exception] = []

    async def run(self) -> None:
        try:
            with self.scope, catch_error(self._caller) as self.failures:
                self.result.append(await self._read())
        finally:
            self.ended.set()


class LastingRead(Generic[T]):
    """Runs one read at a time, in a task of the node or client. One task at a time may wait for it."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._attempt: _Attempt[T] | None = None
        """The read whose outcome no task has taken yet."""
        self._closed_with: Exception | None = None

    async def wait(self, read: Callable[[], Awaitable[T]]) -> T:
        """Return the result of the read that a cancelled wait has left behind, or else of ``read``; or raise its error.

        Raises:
            NodeClosed: the node or client has ended.
        """
        self._check_open()
        if not can_detach(self._caller):
            return await read()
        attempt = self._attempt
        if attempt is None:
            attempt = _Attempt(self._caller, read)
            self._caller.detach(attempt.run)
            self._attempt = attempt
        await attempt.ended.wait()
        self._attempt = None
        if attempt.result:
            return attempt.result[0]
        if attempt.failures:
            raise attempt.failures[0]
        self._check_open()
        raise NodeClosed("this node or client has ended")

    def _check_open(self) -> None:
        if self._closed_with is not None:
            raise self._closed_with

    def close(self, error: Exception) -> None:
        """Cancel the read. Each wait raises ``error`` from here on."""
        self._closed_with = error
        if self._attempt is not None:
            self._attempt.scope.cancel()
