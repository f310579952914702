"""An open call over all its attempts: the *transparent retry* of gRPC, with a replay buffer.

The streams of a call begin behind its request, without a round trip. So a caller has sent items or bytes when it learns
that the key has moved, and a program cannot always produce them again.

Invariant: one handler gets each byte, in order, and the caller sees the streams of only that attempt.

    caller                               A, the old owner             B, the new owner
    request, "ab" (buffered) ----------> refuses: `Moved`
    `send("c")` meets the refusal
    request, "ab" again, "c" ---------------------------------------> reads, and returns credit
    drops its buffer

The buffer holds at most one window. Once credit or data comes back, a handler has begun. The call cannot move then, so
the buffer is dropped.

A call is in one of two phases:

    `Movable`    the first task that meets a refusal makes the next attempt, provided that each stream still has its
                 buffer. Other tasks wait for that attempt
    `_Final`     the current attempt is the last: the caller has seen a stream end or has left its block, or a further
                 attempt has failed

An attempt is an `OpenCallHandle`, with a `SessionStream` for each name. The caller holds a `CallStream` instead, which
keeps the sent bytes and passes each operation on to the current attempt.

When a call fails for good, `result` raises the *retry error* if there is one: the reason why the next attempt could not
be made, such as a timeout. Otherwise it raises the error of the last attempt. A stream raises `StreamReset` instead,
with that same error as its cause.
"""

import logging
import math
import weakref
from collections.abc import Awaitable, Callable, Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple, Self

from swimring._internal.backoff import Backoff
from swimring.calls.connections.call_connection import OpenCallHandle
from swimring.calls.streams.byte_stream import ReplayBuffer, SessionStream
from swimring.calls.streams.call_stream import CallStream
from swimring.calls.tasks.detached_tasks import DetachedTasks
from swimring.calls.tasks.fair_queue import FairLock
from swimring.errors import CallError, HandlerFailed, StreamReset, Unreachable
from swimring.mux import ITEMS, is_redirection

_log = logging.getLogger("swimring.calls")

_UNREAD_FOR: Final = 10.0
"""Seconds until the first check for unread items. The pauses then double, so that a simulation can skip idle times."""
_UNREAD_CHECKS: Final = 10


class Movable(NamedTuple):
    """The phase in which a call can be made again, with the parts of its router that this needs."""

    make_again: Callable[[CallError], Awaitable[OpenCallHandle | None]]
    """Make the attempt that follows a refusal. Returns None if that is not safe, and raises if no time is left."""
    tasks: DetachedTasks
    """The owner of the tasks that replay."""


class _Final(NamedTuple):
    """The phase in which no further attempt follows."""

    retry_error: Exception | None = None
    """Why the next attempt could not be made, if one was tried. The caller gets it in place of the refusal."""


_FINAL: Final = _Final()


class MovableCall:
    """A call with streams while its block runs, at whichever node has accepted it."""

    def __init__(self, attempt: OpenCallHandle, movable: Movable | None = None) -> None:
        """Begin with the first attempt, which has sent no bytes yet. Without ``movable`` it is the only one."""
        self._attempt = attempt
        self._phase: Movable | _Final = movable or _FINAL
        # `typed_calls.py`, which knows the declaration of the handler, sets `only_yields` and `rebuild_error`.
        self.only_yields = False
        """Whether the handler is a generator, and the caller sends nothing."""
        self.rebuild_error: Callable[[HandlerFailed], Exception] = lambda failed: failed
        """Returns the error of the handler as its declared type."""
        self.streams: Final[dict[str, CallStream]] = {}
        for name, stream in attempt.streams.items():
            # The replay buffer needs `_is_answered`, because credit that follows a refusal is not from a handler.
            buffer = None if movable is None else ReplayBuffer(self._is_answered)
            self.streams[name] = CallStream(stream, weakref.ref(self), buffer)  # weak, to spare the garbage collector

    @property
    def offered(self) -> Mapping[str, SessionStream]:
        """The streams that came with the answer."""
        return self._attempt.offered

    @property
    def outcome(self) -> str:
        """The state of the last attempt: "open" until it ends, and then "ok", "failed", "cancelled" or the like."""
        return self._attempt.outcome

    def note_error(self, error: CallError) -> None:
        """Let the observers of the current attempt see ``error`` as its end."""
        self._attempt.note_error(error)

    async def result(self) -> Any:
        """Wait for the value that the handler returns, through all attempts, or raise the error of the last."""
        while True:
            attempt = self._attempt
            if ITEMS in self.streams and not attempt.is_answered:  # the handler yields items
                await self._unread_items.watch_until_answered(attempt)
            try:
                return await attempt.result()
            except CallError as error:
                if await self._move_from(attempt, error):
                    continue
                retry_error = self._retry_error()
                if retry_error is None:
                    raise
            raise retry_error  # outside `except`, so that it keeps its own context

    async def reopen(self, refusal: CallError) -> Self | None:
        """Move the call by hand, which the public interface of open calls offers; return None if it cannot move."""
        if await self._move_from(self._attempt, refusal):
            return self
        return None

    def fail(self, failure: Exception) -> None:
        """Cancel the call, because a source has failed, and end it with that failure."""
        self._attempt.fail(failure)

    def stay(self) -> None:
        """Make no further attempt, and drop what is buffered for one."""
        if isinstance(self._phase, Movable):
            self._phase = _FINAL
        for stream in self.streams.values():
            stream.stay()

    async def recover(self, stream: SessionStream, stream_error: CallError | None) -> bool:
        """Try to continue a stream that has ended; return whether it goes on in another attempt.

        A `CallStream` calls this when ``stream`` fails with ``stream_error``, or ends before any data:

            another task has moved the call already     True
            the node has refused the call               True if the call can be moved now
            the handler has ended the stream            False, and the caller sees that end

        A reset does not say why a stream has ended, so the error of the whole call is attached as its ``__cause__``.
        """
        attempt = self._attempt
        if stream is not attempt.streams[stream.name]:  # another task has moved the call already
            return True
        call_error = await self._error_behind_stream_end(attempt)
        if isinstance(call_error, CallError) and await self._move_from(attempt, call_error):
            return True
        self.stay()  # the caller sees this end, so it must not get the result of another attempt
        if isinstance(stream_error, StreamReset):
            stream_error.__cause__ = self._cause_of_reset(call_error or attempt.source_failure)
        return False

    async def _error_behind_stream_end(self, attempt: OpenCallHandle) -> Exception | None:
        """Return the error of an attempt whose stream has ended; None if it has succeeded or still runs."""
        # A node that refuses or finishes a call sends its answer first, and then ends the streams. So if there is no
        # answer yet, the handler has closed one stream and still runs, and we must not wait for it. A generator is
        # the exception: the end of its items means that it has finished, and its answer is about to arrive.
        is_running = not attempt.is_answered and not self.only_yields
        if is_running or attempt.outcome == "ok":
            return None
        try:
            await attempt.result()
        except Exception as call_error:  # noqa: BLE001 - the caller gets it as the cause of a reset
            return call_error
        return None

    def _cause_of_reset(self, call_error: Exception | None) -> Exception | None:
        """Return the error that explains to the caller why its stream was reset."""
        if retry_error := self._retry_error():
            return retry_error
        if isinstance(call_error, HandlerFailed):
            return self.rebuild_error(call_error)
        return call_error

    def _give_up(self, retry_error: Exception) -> None:
        """Make no further attempt, and let the caller get ``retry_error``."""
        self._phase = _Final(retry_error)
        self.stay()

    def _is_answered(self) -> bool:
        return self._attempt.is_answered

    def _retry_error(self) -> Exception | None:
        return self._phase.retry_error if isinstance(self._phase, _Final) else None

    @cached_property
    def _unread_items(self) -> UnreadItemsCheck:
        return UnreadItemsCheck()

    @cached_property  # most calls never move
    def _move_lock(self) -> FairLock:
        return FairLock(self._attempt.event_loop)

    async def _move_from(self, refused: OpenCallHandle, refusal: CallError) -> bool:
        """Make the attempt after ``refused``, once for all tasks; return whether there is one."""
        if not self._move_lock.acquire_nowait():  # a free lock is taken without a task switch
            await self._move_lock.acquire()
        try:
            if refused is not self._attempt:  # an earlier holder of the lock has made it
                return True
            if isinstance(self._phase, _Final) or not self._may_move_after(refusal):
                return False
            return await self._make_next_attempt(self._phase, refusal)
        finally:  # after a cancellation, the next task tries
            self._move_lock.release()

    async def _make_next_attempt(self, movable: Movable, refusal: CallError) -> bool:
        refused = self._attempt
        if refused.source_failure is not None:  # the streams are incomplete, so no handler may get them
            self._give_up(refused.source_failure)
            return False
        try:
            attempt = await movable.make_again(refusal)
        except CallError as error:
            refused.note_error(error)
            self._give_up(error)
            return False
        if attempt is None:  # a retry is not safe, so the caller gets the refusal
            self.stay()
            return False
        self._attempt = attempt
        if refused.source_failure is not None:  # it has failed while the attempt was made
            attempt.fail(refused.source_failure)
        for name, stream in self.streams.items():
            stream.move_to(attempt.streams[name], movable.tasks)
        return True

    def _may_move_after(self, error: CallError) -> bool:
        """Return whether the streams allow another attempt. `Movable.make_again` then decides whether one is safe.

        A call that only receives has nothing to replay, so it is retried like a call without streams. A call that sends
        is replayed only if its key has moved or its node is unreachable.
        """
        belongs_elsewhere = is_redirection(error) or isinstance(error, Unreachable)
        can_replay = all(stream.can_move for stream in self.streams.values())
        return (belongs_elsewhere or self.only_yields) and can_replay


class UnreadItemsCheck:
    """Warns, once for a call, of a common deadlock: the caller waits for the result, but does not read the items.

    The unread items fill the window of their stream. The handler then waits to send the next one, and never returns.
    """

    __slots__ = ("_has_warned",)

    def __init__(self) -> None:
        self._has_warned = False

    async def watch_until_answered(self, attempt: OpenCallHandle) -> None:
        """Check for the deadlock while the answer is missing. Return early after a warning, or after the last check."""
        event_loop = attempt.event_loop
        items = attempt.streams[ITEMS]
        pauses = Backoff(_UNREAD_FOR, math.inf)
        for _ in range(_UNREAD_CHECKS):
            with event_loop.scope(deadline=event_loop.now() + pauses.next_pause()):
                await attempt.wait_answered()
            if attempt.is_answered or self._has_warned:
                return
            if items.is_clogged(since=event_loop.now() - _UNREAD_FOR):
                self._has_warned = True
                text = "result() of %s waits, and no task reads its items: they fill the window, so read them first"
                _log.warning(text, attempt.handler_name, extra={"event": "items.unread"})
                return
