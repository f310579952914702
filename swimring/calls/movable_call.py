"""An open call over all its attempts: the *transparent retry* of gRPC, with a replay buffer.

The streams of a call begin behind its request, without a round trip. So a caller has sent items or bytes when it learns
that the key has moved, and a program cannot always produce them again.

Invariant: one handler gets each byte, in order, and the caller sees the streams of only that attempt.

    caller                               A, the old owner             B, the new owner
    request, "ab" (kept) --------------> refuses: `Moved`
    `send("c")` meets the refusal
    request, "ab" again, "c" ---------------------------------------> reads, and returns credit
    drops what it has kept

Credit or data before the answer proves that the handler has begun, so a stream keeps at most one window. The first task
that meets the refusal makes the next attempt, and the others wait for it.
"""

# ruff: noqa: SLF001 - programs hold the streams, so the members that only this package uses are private

from __future__ import annotations

import logging
import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from swimring.errors import CallError, HandlerFailed, StreamReset, Unreachable
from swimring.mux import ITEMS, is_redirection

from .byte_stream import SentBytes
from .call_stream import CallStream

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from .byte_stream import SessionStream
    from .call_connection import OpenCallHandle
    from .detached_tasks import DetachedTasks
    from .event_loop import Event

_log = logging.getLogger("swimring.calls")

_UNREAD_PAUSES: Final = tuple(10.0 * 2**step for step in range(10))
"""Seconds between the checks for unread items. A steady timer would keep a simulation from skipping time."""


class Mover(NamedTuple):
    """The parts of a router with which a call moves."""

    make_again: Callable[[CallError], Awaitable[OpenCallHandle | None]]
    """Make the attempt that follows a refusal. Returns None if that is not safe, and raises if no time is left."""
    tasks: DetachedTasks
    """The owner of the tasks that replay."""


class MovableCall:
    """A call with streams while its block runs, at whichever node has accepted it."""

    def __init__(self, attempt: OpenCallHandle, mover: Mover | None = None) -> None:
        """Begin with the first attempt, which has sent no bytes yet. Without a ``mover`` it is the only one."""
        self._attempt = attempt
        self._mover = mover
        self._moving: Event | None = None
        self._last_error: Exception | None = None
        """The error that has prevented a further attempt."""
        self._has_warned = False
        self.only_yields = False
        """Whether the only stream has what the handler yields. Such a call is also repeated after other refusals."""
        self.rebuild_error: Callable[[HandlerFailed], Exception] = lambda failed: failed
        """Returns the error of the handler as its declared type."""
        self.streams: Final[dict[str, CallStream]] = {}
        for name, stream in attempt.streams.items():
            kept = None if mover is None else SentBytes(self._is_answered)
            self.streams[name] = CallStream(stream, weakref.ref(self), kept)

    @property
    def offered(self) -> Mapping[str, SessionStream]:
        """The streams that came with the answer."""
        return self._attempt.offered

    @property
    def outcome(self) -> str:
        """The outcome of the last attempt: see `swimring.service.OpenCall.outcome`."""
        return self._attempt.outcome

    def note_error(self, error: CallError) -> None:
        """See `OpenCallHandle.note_error`."""
        self._attempt.note_error(error)

    async def result(self) -> Any:
        """Wait for the value that the handler returns: see `OpenCallHandle.result`."""
        while True:
            attempt = self._attempt
            if ITEMS in self.streams and not attempt.is_answered:
                await self._warn_of_unread_items(attempt)
            try:
                return await attempt.result()
            except CallError as error:
                if await self._move_from(attempt, error):
                    continue
                if self._last_error is None:
                    raise
            raise self._last_error

    async def reopen(self, refusal: CallError) -> Self | None:
        """Make the call again after ``refusal``; return None if that is not possible."""
        if await self._move_from(self._attempt, refusal):
            return self
        return None

    def fail(self, failure: Exception) -> None:
        """Cancel the call, because a source has failed, and end it with that failure."""
        self._attempt.fail(failure)

    def stay(self) -> None:
        """Make no further attempt, and drop what is kept for one."""
        self._mover = None
        for stream in self.streams.values():
            stream._stay()

    def _is_answered(self) -> bool:
        return self._attempt.is_answered

    async def _recover(self, stream: SessionStream, error: CallError | None) -> bool:
        """Return whether a stream that has ended goes on in another attempt. If not, give a reset its cause."""
        attempt = self._attempt
        if stream is not attempt.streams[stream.name]:
            return True
        cause = attempt.source_failure
        # A node sends the answer before it ends the streams. Without an answer, a running handler has ended this one.
        if attempt.outcome != "ok" and (attempt.is_answered or self.only_yields):
            try:
                await attempt.result()
            except Exception as failure:  # noqa: BLE001 - also the error of a source; it becomes the cause
                cause = failure
            if isinstance(cause, CallError) and await self._move_from(attempt, cause):
                return True
        self.stay()  # the caller sees this end, so it must not get the result of another attempt
        if isinstance(error, StreamReset):
            if isinstance(cause, HandlerFailed):
                cause = self.rebuild_error(cause)
            error.__cause__ = self._last_error or cause
        return False

    async def _move_from(self, refused: OpenCallHandle, refusal: CallError) -> bool:
        """Make the attempt after ``refused``, once for all tasks; return whether there is one."""
        while self._moving is not None:
            await self._moving.wait()
        if refused is not self._attempt:
            return True
        mover = self._mover
        if mover is None or not self._may_move_after(refusal):
            return False
        if refused.source_failure is not None:
            self._last_error = refused.source_failure
            return False
        moved = self._moving = refused.event_loop.event()
        try:
            attempt = await mover.make_again(refusal)
        except CallError as error:
            refused.note_error(error)
            self._last_error = error
            attempt = None
        finally:  # after a cancellation, the next task tries
            self._moving = None
            moved.set()
        if attempt is None:
            self.stay()
            return False
        self._attempt = attempt
        if refused.source_failure is not None:  # it has failed while the attempt was made
            attempt.fail(refused.source_failure)
        for name, stream in self.streams.items():
            stream._move_to(attempt.streams[name], mover.tasks)
        return True

    def _may_move_after(self, refusal: CallError) -> bool:
        belongs_elsewhere = is_redirection(refusal) or isinstance(refusal, Unreachable)
        can_replay = all(stream._can_move for stream in self.streams.values())
        return (belongs_elsewhere or self.only_yields) and can_replay

    async def _warn_of_unread_items(self, attempt: OpenCallHandle) -> None:
        """Wait for the answer, or log that the handler seems to wait for a task that reads its items."""
        event_loop = attempt.event_loop
        items = attempt.streams[ITEMS]
        for pause in _UNREAD_PAUSES:
            with event_loop.scope(deadline=event_loop.now() + pause):
                await attempt.wait_answered()
            if attempt.is_answered or self._has_warned:
                return
            if items._is_clogged(since=event_loop.now() - _UNREAD_PAUSES[0]):
                self._has_warned = True
                text = "result() of %s waits, and no task reads its items: they fill the window, so read them first"
                _log.warning(text, attempt.handler_name, extra={"event": "items.unread"})
                return
