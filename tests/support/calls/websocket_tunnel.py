"""A handler that serves a WebSocket over TLS inside its stream."""

import ssl
from contextlib import suppress

import trio
import trio_websocket

from swimring import Request, Service, as_trio

app = Service("tunnel")


@app.on("tunnel")
async def tunnel(request: Request, certificate: str) -> int:
    """Send each message back, and return how many there were."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    secured = trio.SSLStream(as_trio(request.streams["pipe"]), context, server_side=True)
    count = 0
    async with trio.open_nursery() as nursery:
        socket = await (await trio_websocket.wrap_server_stream(nursery, secured)).accept()
        with suppress(trio_websocket.ConnectionClosed):
            while True:
                await socket.send_message(await socket.get_message())
                count += 1
    return count
