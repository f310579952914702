"""A connection that hypercorn serves: WebSockets, HTTP/1.0 and 2, uploads, and all that is slow or malformed.

hypercorn has no public way to take a single connection, so this uses its `TCPServer`. It adds what a public port needs
and hypercorn lacks: an exact limit for heads, a time limit for bodies, and an end that leaves nothing behind.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import h11
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext

from .request_head import MAX_HEAD

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from starlette.types import Message, Receive, Scope, Send

    Program = Callable[[Scope, Receive, Send], Coroutine[Any, Any, None]]

BODY_WITHIN: Final = 30.0
"""Seconds that a program waits for the next part of a body."""
DISCARD_FOR: Final = 2.0
"""Seconds for which the rest of a refused request is read."""
_KEPT_PARTS: Final = 16


def _empty_response(status: int) -> tuple[Message, Message]:
    headers = (b"content-length", b"0"), (b"connection", b"close")
    return {"type": "http.response.start", "status": status, "headers": headers}, {"type": "http.response.body"}


FAILURE: Final = _empty_response(500)
"""The response if the program has returned without one."""
_TOO_SLOW: Final = _empty_response(408)


class ServerConfig(Config):
    """The settings of hypercorn, which also hold for the requests that it does not serve."""

    include_server_header = False
    h11_max_incomplete_size = MAX_HEAD - 1  # see `_HandedStream.receive_some`
    h2_max_header_list_size = MAX_HEAD
    is_leaving = False

    def response_headers(self, protocol: str) -> list[tuple[bytes, bytes]]:
        """Add that the connection ends if the server leaves, so that the client sends no further request on it."""
        is_last = protocol == "h11" and self.is_leaving
        return [*super().response_headers(protocol), *[(b"connection", b"close")] * is_last]


class Site:
    """What the connections of one server have in common.

    Attributes:
        program: the ASGI program. It raises no errors.
        state: what its lifespan has published; each request gets a copy.
        idle: until when each connection waits for its next request, the earliest first. hypercorn has its own timers.
    """

    def __init__(self, program: Program, config: ServerConfig, state: dict[str, Any]) -> None:
        """Begin without connections."""
        self.program: Final = program
        self.config: Final = config
        self.state: Final = state
        self.idle: Final = dict[trio.socket.SocketType, float]()
        self.worker: Final = WorkerContext(max_requests=None)
        self.is_stopping = False
        self._date_line, self._date_until = b"", -math.inf

    async def stop(self) -> None:
        """Close the connections without a request, and each other one after its response."""
        self.is_stopping = True
        for socket in self.idle:
            trio.lowlevel.notify_closing(socket)
        await self.worker.terminated.set()

    async def close_idle_connections(self) -> None:
        """Interrupt each wait for a request at its deadline, until `stop`. A scope for each costs 4 % of a call."""
        while not self.is_stopping:
            now = trio.current_time()
            # Without any, a connection that begins to wait meanwhile has a later deadline than this one.
            socket, deadline = next(iter(self.idle.items()), (None, now + self.config.keep_alive_timeout))
            if socket is not None and deadline <= now:
                del self.idle[socket]
                trio.lowlevel.notify_closing(socket)
                continue
            with trio.move_on_at(deadline):
                await self.worker.terminated.wait()

    def date_line(self) -> bytes:
        """Return the header ``Date``. Making it for each response would take as long as the rest of the head."""
        if (now := trio.current_time()) >= self._date_until:
            self._date_line = b"date: %b\r\n" % dict(self.config.response_headers("h11"))[b"date"]
            self._date_until = now + 0.25
        return self._date_line


async def serve_with_hypercorn(stream: trio.SocketStream, unread: bytes, site: Site) -> None:
    """Serve a connection to its end. ``unread`` was read from it already. The caller closes ``stream``."""
    async with trio.open_nursery() as nursery:
        server = _Server(stream, unread, site, nursery)
        await server.run()
        nursery.cancel_scope.cancel()
    if server.is_client_sending:
        # Closing a socket with unread bytes resets it, and the client would never see its 413 or 431 (RFC 9112, 9.6).
        with trio.move_on_after(DISCARD_FOR), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await stream.send_eof()
            while await stream.receive_some():
                pass


class _Server(TCPServer):
    """hypercorn's server of one connection, which ends as soon as the connection and its programs have.

    By itself it would wait for its next ping or its idle timer, and forever behind a pipelined request.
    """

    def __init__(self, stream: trio.SocketStream, unread: bytes, site: Site, nursery: trio.Nursery) -> None:
        handed: Any = _HandedStream(stream, unread, self)
        program: Any = self._run_program
        super().__init__(ASGIWrapper(program), site.config, site.worker, site.state, handed)
        self._program, self._nursery = site.program, nursery
        self._programs, self._is_over = 0, False

    @property
    def _parser(self) -> h11.Connection | None:
        """The parser, while the connection speaks HTTP/1."""
        parser = self.protocol.protocol.connection if hasattr(self, "protocol") else None
        return parser if isinstance(parser, h11.Connection) else None

    @property
    def unparsed(self) -> int:
        """The number of bytes that wait in the parser."""
        return 0 if (parser := self._parser) is None else len(parser.trailing_data[0])

    @property
    def is_client_sending(self) -> bool:
        """Whether the last request was not read to its end."""
        return (parser := self._parser) is not None and parser.their_state in {h11.SEND_BODY, h11.ERROR}

    def mark_over(self) -> None:
        """Record that no further request will be read."""
        self._is_over = True
        if not self._programs:
            self._nursery.cancel_scope.cancel()

    async def _read_data(self) -> None:
        await super()._read_data()
        self.mark_over()

    async def _run_program(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._programs += 1
        try:
            if scope["type"] == "http":
                await _Exchange(scope, receive, send, self._nursery).run(self._program)
            else:
                await self._program(scope, receive, send)
        finally:
            self._programs -= 1
            if self._is_over:
                self.mark_over()


class _HandedStream:
    """The stream as `TCPServer` uses it. It begins with the unread bytes, and closing it leaves the socket open."""

    def __init__(self, stream: trio.SocketStream, unread: bytes, server: _Server) -> None:
        self.socket: Final = stream.socket
        self._stream, self._unread, self._server = stream, unread, server
        self._is_closed = False

    async def receive_some(self, max_bytes: int) -> bytes:
        # h11 measures a head only while it is incomplete, so a long one would pass if its end came in the same read.
        # It never holds more than `MAX_HEAD` bytes, and so the answer does not depend on how the head was cut.
        size = max(1, min(max_bytes, MAX_HEAD - self._server.unparsed))
        if self._is_closed:
            raise trio.ClosedResourceError
        if not self._unread:
            return await self._stream.receive_some(size)
        await trio.lowlevel.checkpoint()
        data, self._unread = self._unread[:size], self._unread[size:]
        return data

    async def send_all(self, data: bytes) -> None:
        if self._is_closed:
            raise trio.ClosedResourceError
        try:
            await self._stream.send_all(data)
        except trio.BrokenResourceError:
            self._server.mark_over()  # behind a pipelined request, hypercorn has stopped reading and would not notice
            raise

    async def send_eof(self) -> None:
        # hypercorn is closing, perhaps for bytes behind the last request. Trio would answer a write that the program
        # begins meanwhile with `BusyResourceError`, which hypercorn passes to the program.
        self._is_closed = True
        await self._stream.send_eof()

    async def aclose(self) -> None:
        self._is_closed = True
        trio.lowlevel.notify_closing(self.socket)
        self._server.mark_over()


class _Exchange:
    """``receive`` and ``send`` of one request, with the limits for its body."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, nursery: trio.Nursery) -> None:
        self._scope, self._receive, self._send, self._nursery = scope, receive, send, nursery
        self._is_body_open = True
        self._has_begun = self._is_too_slow = False
        self._receivers = 0
        self._has_two_lengths = {b"content-length", b"transfer-encoding"} <= {name for name, _ in scope["headers"]}

    async def run(self, program: Program) -> None:
        await program(self._scope, self.receive, self.send)
        if not self._has_begun:
            for message in FAILURE:
                await self.send(message)
        self._set_body_aside()

    async def receive(self) -> Message:
        if self._is_too_slow:
            await trio.lowlevel.checkpoint()
            return {"type": "http.disconnect"}
        if not self._is_body_open:
            return await self._receive()
        self._receivers += 1
        try:
            with trio.move_on_after(BODY_WITHIN):
                message = await self._receive()
                self._is_body_open = message.get("more_body", False)
                return message
        finally:
            self._receivers -= 1
        if not self._has_begun:
            for message in _TOO_SLOW:
                await self.send(message)
        self._is_too_slow = True
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        if self._is_too_slow:
            await trio.lowlevel.checkpoint()
            return
        if self._has_two_lengths and message["type"] == "http.response.start" and self._scope["http_version"] != "2":
            # A proxy may have used the other length, and so disagree on where the next request begins (RFC 9112, 6.1).
            message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
        if message["type"] != "http.response.body" or message.get("more_body", False):
            await self._send(message)
            self._has_begun = True
            return
        self._set_body_aside()
        # In the middle of this call hypercorn reports a disconnect, at which a streaming response cancels its tasks.
        # The connection would then neither take a further request nor close. With HTTP/2 the call can wait for long.
        with trio.CancelScope(shield=self._scope["http_version"] != "2"):
            await self._send(message)

    def _set_body_aside(self) -> None:
        """Empty the queue of a body that the program has not read. A background task can still read a small one.

        At the end of a response hypercorn puts a last message into that queue, and would wait forever if it is full.
        """
        if not self._is_body_open or self._receivers:
            return
        keeping, kept = trio.open_memory_channel[Any](_KEPT_PARTS)
        receive, self._is_body_open = self._receive, False

        async def empty() -> None:
            with keeping:
                while (message := await receive())["type"] != "http.disconnect":
                    try:
                        keeping.send_nowait(message)
                    except (trio.WouldBlock, trio.ClosedResourceError):
                        keeping.close()  # a body with a gap must not look whole

        self._receive = lambda: anext(kept, {"type": "http.disconnect"})
        self._nursery.start_soon(empty)
