"""The caller's end of a stream, which stays the same object when its call is refused and made again.

A caller may send before it learns that its key has moved to another node. Each *attempt* of the call has a new
`SessionStream`. So sent bytes are buffered until the handler has begun, and *replayed* to the next attempt.

Invariant: an attempt gets the buffered bytes first, then new ones, and then the end.

    1. An operation fails on the current stream, and asks the call, a `MovableCall`, to `recover`.
    2. The call makes another attempt, and hands its stream to `move_to`, which starts `_replay`.
    3. The operation is repeated there. A `send` waits for the replay. An end is only noted, for `_pass_on_end`.

The current `SessionStream` appends all that it sends to its `ReplayBuffer`, and drops that when the handler has begun.
"""

import enum
from collections.abc import Awaitable, Callable, Sized
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from weakref import ReferenceType

from swimring.calls.tasks.detached_tasks import DetachedTasks
from swimring.errors import CallError
from swimring.mux import ResetCode

from .byte_stream import ReplayBuffer, SessionStream
from .held_end import HeldEnd
from .item_stream import ItemStream, LiveStream, kinds_of


class _Phase(enum.Enum):
    """How far the caller has ended its stream, whatever the current attempt has got. It only moves down this list."""

    OPEN = "it may send and receive"
    ENDED = "after `send_eof`: it may only receive"
    CLOSED = "after `aclose`"


class _Call(Protocol):
    async def recover(self, stream: SessionStream, error: CallError | None) -> bool:
        """Return whether the stream of an attempt, which has ended with ``error``, goes on in another one."""


class CallStream(LiveStream):
    """A `ByteStream` over the stream of the current attempt: see `MovableCall`."""

    interceptor: Callable[[SessionStream, int | None], Awaitable[bytes]] | None = None
    """Receives from the stream of the attempt in place of this object. Only `Interceptor.open` sets it."""

    def __init__(self, stream: SessionStream, call: ReferenceType[_Call], buffer: ReplayBuffer | None) -> None:
        """Begin with the stream of the first attempt. Without ``buffer`` it cannot move."""
        self.event_loop = stream.event_loop
        self._weak_call = call  # a cycle would keep the request and the answer until the garbage collector runs
        self._phase: _Phase = _Phase.OPEN
        self._replay_size = 0
        """The number of buffered bytes during their replay, and else 0. So it also says whether a replay runs."""
        self._replayed = self.event_loop.wakeup()
        self._use(stream, buffer)

    def __repr__(self) -> str:
        return repr(self._current)

    if not TYPE_CHECKING:

        @property
        def __class__(self) -> type:
            """Let a program's ``isinstance(stream, SessionStream)`` be true of this proxy, which has those members."""
            return SessionStream

        def __getattr__(self, name: str) -> Any:
            """Return what a `SessionStream` has beyond a `ByteStream`, such as ``name`` and ``received``."""
            return getattr(object.__getattribute__(self, "_current"), name)

    @property
    def sent(self) -> int:
        """Bytes that were handed off, each counted once."""
        return self._replay_size or self._current.sent

    @property
    def broken(self) -> bool:
        """Whether the stream was given up or lost, and cannot go on in another attempt."""
        return self._current.broken and not self.can_move

    # ------------------------------------------------------------------------------------------- the application

    async def send(self, data: bytes | bytearray | memoryview, /) -> None:
        """See `ByteStream.send`."""
        done = 0
        while True:
            if self._replay_size:
                await self._wait_replayed()
            stream = self._current
            before = stream.sent
            try:
                if not done:
                    return await stream.send(data)
                with memoryview(data).cast("B")[done:] as rest:
                    return await stream.send(rest)
            except CallError as error:
                done += stream.sent - before
                if not await self._recover(stream, error):
                    raise

    async def send_eof(self) -> None:
        """See `ByteStream.send_eof`. It does not wait for a replay, which then sends the end."""
        await self.event_loop.checkpoint()
        while not self._replay_size:
            stream = self._current
            try:
                stream.send_end()
                break
            except CallError as error:
                if not await self._recover(stream, error):
                    raise
        # During a replay the loop is skipped, so `send_end` has not refused a second end. This check does.
        self._check_not_ended()
        self._phase = _Phase.ENDED
        self._replayed.wake()

    async def receive(self, max_bytes: int | None = None, /) -> bytes:
        """See `ByteStream.receive`."""
        while True:
            stream = self._current
            try:
                if self.interceptor is None:
                    chunk = await stream.receive(max_bytes)
                else:
                    chunk = await self.interceptor(stream, max_bytes)
            except CallError as error:
                if not await self._recover(stream, error):
                    raise
                continue
            # If the stream has ended before its first byte, the node may have refused the call: it ends the stream of a
            # generator's items without an error even then. So `_recover` looks at the outcome of the call.
            if stream.received:
                return chunk
            if not await self._recover(stream, None):
                return chunk

    async def checkpoint(self) -> None:
        """See `ByteStream.checkpoint`."""
        await self._current.checkpoint()

    def objects(self, kind: Any = Any, /) -> ItemStream[Any, Any]:
        """See `ByteStream.objects`."""
        return ItemStream(self, kinds_of(kind))

    def reset(self, code: int, reason: str) -> None:
        """See `ByteStream.reset`."""
        self.stay()  # the handler of another attempt would mistake the bytes so far for the complete stream
        self._current.reset(code, reason)

    def conclude(self) -> None:
        """Do what `aclose` does, without a checkpoint."""
        self._phase = _Phase.CLOSED
        self._pass_on_end()
        self._replayed.wake()

    @property
    def call(self) -> object:
        """See `LiveStream.call`."""
        return self._current.call

    @property
    def service_key(self) -> object:
        """See `LiveStream.service_key`."""
        return self._current.service_key

    def hold_end(self, end: HeldEnd) -> bool:
        """See `LiveStream.hold_end`."""
        return self._phase is _Phase.OPEN and self._current.hold_end(end)

    def carry_items(self, unread: Sized) -> None:
        """See `LiveStream.carry_items`."""
        self._current.carry_items(unread)

    def receive_nowait(self) -> bytes:
        """See `LiveStream.receive_nowait`."""
        return self._current.receive_nowait()

    async def wait_sendable(self) -> None:
        """See `LiveStream.wait_sendable`."""
        while True:
            await self._wait_replayed()
            stream = self._current
            try:
                return await stream.wait_sendable()
            except CallError as error:
                if not await self._recover(stream, error):
                    raise

    # -------------------------------------------------------------------------------------------------- the call

    @property
    def packed_limit(self) -> int:
        """See `LiveStream.packed_limit`. While the stream can move, its bytes may reach a peer with a lower limit."""
        return 0 if self.can_move else self._current.packed_limit

    @property
    def can_move(self) -> bool:
        """Whether another attempt can get all that was sent, and nothing has arrived. False is final."""
        return self._current.replay_buffer is not None

    def stay(self) -> None:
        """Drop what is buffered for another attempt."""
        self._current.replay_buffer = None

    def move_to(self, stream: SessionStream, tasks: DetachedTasks) -> None:
        """Go on with the stream of the next attempt, and send it what the last one has got."""
        last = self._current
        buffer = last.replay_buffer
        self.stay()
        last.on_lost("the call was made again")  # its reset may still be on the way, and it must take no more bytes
        self._use(stream, buffer)
        # If the stream carries items, the new one has to know that, and where the items wait that are not read yet.
        stream.unread_items = last.unread_items
        if last.held_end is not None:
            stream.hold_end(last.held_end.handed_on())
            last.held_end = None
        if buffer is None:  # the caller has reset it while the attempt was made
            stream.reset(ResetCode.CANCELLED, "the caller has given the stream up")
            return
        self._replay_size = len(buffer.data)
        self._pass_on_end()
        if buffer.data:
            # The task that has met the refusal may be a reader, which must not wait for credit.
            tasks.start(partial(self._replay, stream, bytes(buffer.data)), name="swimring replay")

    # ---------------------------------------------------------------------------------------------------- inside

    async def _recover(self, stream: SessionStream, error: CallError | None) -> bool:
        call = self._weak_call()
        return call is not None and await call.recover(stream, error)

    def _use(self, stream: SessionStream, buffer: ReplayBuffer | None) -> None:
        stream.replay_buffer = buffer
        self._current = stream
        self._replay_size = 0
        self._replayed.wake()
        self.item_limit = stream.item_limit
        self.peer_item_limit = stream.peer_item_limit

    async def _replay(self, stream: SessionStream, data: bytes) -> None:
        try:
            with suppress(CallError, self.event_loop.closed):  # the next operation of the caller raises it
                await stream.send(data)
        finally:
            if stream is self._current:
                self._end_replay()

    def _end_replay(self) -> None:
        stream = self._current
        if stream.sent < self._replay_size:
            # The replay has stopped early. Break the stream, so that no byte and no end can follow the gap.
            stream.on_cancelled("it was not sent again whole")
            # The caller has handed off all the buffered bytes, so the count in `sent` must not shrink.
            stream.sent = self._replay_size
        self._replay_size = 0
        self._replayed.wake()
        self._pass_on_end()

    def _pass_on_end(self) -> None:
        """Repeat the caller's `aclose` or `send_eof` for the current attempt, but never ahead of a replay."""
        stream = self._current
        if self._replay_size or stream.broken:
            if self._phase is _Phase.CLOSED:
                stream.stop_receiving()
        elif self._phase is _Phase.CLOSED:
            stream.conclude()
        elif self._phase is _Phase.ENDED:
            with suppress(self.event_loop.closed):  # the call was cancelled meanwhile
                stream.send_end()

    async def _wait_replayed(self) -> None:
        while self._replay_size:
            self._check_not_ended()
            await self._replayed.wait()

    def _check_not_ended(self) -> None:
        if self._phase is not _Phase.OPEN:
            raise self.event_loop.closed("nothing can be sent after the end of this direction")
