"""The baseline: the same bytes over a socket of Trio, without frames, credit or checks.

It has no streams, so all pieces of a case travel one after the other. Calls have a connection of their own.
"""

from __future__ import annotations

import json
import ssl
import struct
import sys
from contextlib import suppress
from functools import partial

import trio

from .cases import FOLLOWERS, HOST, KIB, Caller, payload, run_cases

ORDER = struct.Struct(">BII")
UPLOAD, DOWNLOAD, ECHO = range(3)


async def dial(setup, role):
    stream = await trio.open_tcp_stream(HOST, setup["ports"][role])
    if not setup["tls"]:
        return stream
    context = ssl.create_default_context(cafile=f"{setup['tls']}/authority.pem")
    return trio.SSLStream(stream, context, server_hostname=HOST)


async def chunks_of(stream, size):
    while size:
        chunk = await stream.receive_some(min(size, 256 * KIB))
        if not chunk:
            raise trio.BrokenResourceError
        size -= len(chunk)
        yield chunk


async def read(stream, size):
    return b"".join([chunk async for chunk in chunks_of(stream, size)])


async def discard(stream, size):
    async for _ in chunks_of(stream, size):
        pass


async def answer(stream):
    while True:
        kind, size, count = ORDER.unpack(await read(stream, ORDER.size))
        if kind == UPLOAD:
            await discard(stream, size * count)
            await stream.send_all(b".")
        elif kind == DOWNLOAD:
            for _ in range(count):
                await stream.send_all(payload(size))
        else:
            for _ in range(count):
                await stream.send_all(await read(stream, size))


async def pass_on(stream, server):
    while True:
        order = await read(stream, ORDER.size)
        await server.send_all(order)
        _, size, count = ORDER.unpack(order)
        async for chunk in chunks_of(stream, size * count):
            await server.send_all(chunk)
        await stream.send_all(await read(server, 1))


async def serve(setup, stream):
    if setup["tls"]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(f"{setup['tls']}/server.pem")
        stream = trio.SSLStream(stream, context, server_side=True)
    with suppress(trio.BrokenResourceError):  # the caller ends first
        if setup["role"] == "relay":
            await pass_on(stream, await dial(setup, "server"))
        else:
            await answer(stream)


class SocketCaller(Caller):
    def __init__(self, bulk, calls, relayed):
        self._bulk = bulk
        self._calls = calls
        self._relayed = relayed

    async def upload(self, size, count, stream=None):
        stream = stream or self._bulk
        await stream.send_all(ORDER.pack(UPLOAD, size, count))
        for _ in range(count):
            await stream.send_all(payload(size))
        await read(stream, 1)

    async def relay(self, size, count):
        await self.upload(size, count, self._relayed)

    async def download(self, size, count):
        await self._bulk.send_all(ORDER.pack(DOWNLOAD, size, count))
        await discard(self._bulk, size * count)

    async def echo(self, size, count):
        await self._calls.send_all(ORDER.pack(ECHO, size, count))
        for _ in range(count):
            await self._calls.send_all(payload(size))
            await read(self._calls, size)

    async def fan_out(self, size, count):
        for _ in range(count // FOLLOWERS):
            await self.download(size, FOLLOWERS)

    items = download
    many_uploads = upload_beside_unread = upload


async def main(setup):
    if setup["role"] == "caller":
        await run_cases(SocketCaller(*[await dial(setup, role) for role in ("server", "server", "relay")]))
        return
    async with trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, partial(serve, setup), 0, host=HOST))
        await run_cases(None, port=listener.socket.getsockname()[1])
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
