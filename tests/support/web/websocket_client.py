"""A WebSocket client without a task of its own. Like a blocking client, it answers pings only while it reads."""

import math
from collections import deque
from contextlib import suppress

import trio
import wsproto
from wsproto import events
from wsproto.connection import ConnectionState
from wsproto.extensions import PerMessageDeflate


class Refused(Exception):
    """The handshake was answered with this status."""


class Client:
    """An open WebSocket. It reads `rate` bytes a second."""

    def __init__(self, stream, protocol, subprotocol=None):
        self.stream, self.protocol, self.subprotocol = stream, protocol, subprotocol
        self.rate = math.inf
        self.reason = None
        self._events = deque(protocol.events())
        self._parts = []

    async def write(self, data):
        with suppress(trio.BrokenResourceError):
            await self.stream.send_all(data)

    async def send(self, *messages):
        """Send texts, bytes or events of wsproto."""
        for message in messages:
            event = message if isinstance(message, events.Event) else events.Message(message)
            await self.write(self.protocol.send(event))

    async def receive(self):
        """Return the next message or pong, or the code of the close."""
        while True:
            match event := await self._next_event():
                case events.Ping() if self.protocol.state is ConnectionState.OPEN:
                    await self.send(event.response())
                case events.Pong():
                    return event
                case events.CloseConnection():
                    if self.protocol.state is ConnectionState.REMOTE_CLOSING:
                        await self.send(event.response())
                    self.reason = event.reason
                    return event.code
                case events.Message():
                    self._parts.append(event.data)
                    if event.message_finished:
                        parts, self._parts = self._parts, []
                        return ("" if isinstance(event.data, str) else b"").join(parts)

    async def ask(self, message):
        await self.send(message)
        return await self.receive()

    async def wait_closed(self):
        """Skip all messages, close the stream, and return the server's code."""
        while not isinstance(code := await self.receive(), int):
            pass
        await self.stream.aclose()
        return code

    async def close(self, code=1000, reason=None):
        await self.send(events.CloseConnection(code, reason))
        return await self.wait_closed()

    async def _next_event(self):
        while not self._events:
            data = b""
            with suppress(trio.BrokenResourceError):
                data = await self.stream.receive_some(min(self.rate, 65536))
            self.protocol.receive_data(data or None)
            self._events += self.protocol.events()
            await trio.sleep(len(data) / self.rate)
        return self._events.popleft()


async def upgrade(stream, path, *, compress=False, subprotocols=()):
    """Open a WebSocket of HTTP/1.1."""
    protocol = wsproto.WSConnection(wsproto.ConnectionType.CLIENT)
    request = events.Request("localhost", path, [PerMessageDeflate()] * compress, subprotocols=list(subprotocols))
    await stream.send_all(protocol.send(request))
    while (answer := next(protocol.events(), None)) is None:
        protocol.receive_data(await stream.receive_some())
    if isinstance(answer, events.RejectConnection):
        raise Refused(answer.status_code)
    assert len(answer.extensions) == compress
    return Client(stream, protocol.connection, answer.subprotocol)
