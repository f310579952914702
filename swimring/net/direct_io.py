"""Reading from and writing to a socket without a detour, by `os.read` and `os.write`.

That is POSIX only: elsewhere a socket is no file descriptor, and the stream does it.
"""

import os
from collections.abc import Awaitable, Callable

import trio

from swimring._internal.platforms import Feature, has

from .interfaces import SendsNow, VirtualSocket


def sender(stream: trio.abc.Stream) -> Callable[[bytes], int] | None:
    """Return a function that sends what it can and returns how many bytes that were; None if there is no such way."""
    if isinstance(stream, SendsNow):
        return stream.send_now
    if not has(Feature.SOCKET_DESCRIPTORS) or not isinstance(stream, trio.SocketStream):
        return None
    socket = stream.socket
    if isinstance(socket, VirtualSocket):
        return socket.send_now

    def send(data: bytes) -> int:
        try:
            return os.write(socket.fileno(), data)
        except OSError:
            # Full, or broken: the task finds out which, and waits or raises.
            return 0

    return send


def reader(stream: trio.abc.Stream) -> Callable[[int], Awaitable[bytes | bytearray]]:
    """Return a function that waits for bytes and returns at most the given number, none at the end; for one task.

    `trio.SocketStream.receive_some` tries to read first, which is in vain on a connection that waits for the next call.
    """
    if not has(Feature.SOCKET_DESCRIPTORS) or not isinstance(stream, trio.SocketStream):
        return stream.receive_some
    socket = stream.socket
    if isinstance(socket, VirtualSocket):
        return stream.receive_some

    async def read(size: int) -> bytes:
        while True:
            await trio.lowlevel.wait_readable(socket)
            try:
                return os.read(socket.fileno(), size)
            except BlockingIOError:
                pass  # readiness is a hint: a segment may have been dropped for its checksum

    return read
