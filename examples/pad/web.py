"""The bridge: passes binary frames between a WebSocket on any node and the handler on the document's owner."""

from contextlib import suppress
from hashlib import sha256
from typing import Annotated

import trio
from fastapi import Depends, FastAPI, WebSocket, WebSocketDisconnect

from swimring import Caller, CallError, asgi

from .pads import app, edit
from .parts import Joiner, split

MAX_KEY = 1024  # bytes

web = FastAPI(title="pad", lifespan=asgi.lifespan(app, config=True))


@web.websocket("/pads/{name:path}")  # the name of a document may have slashes
async def bridge(socket: WebSocket, name: str, mesh: Annotated[Caller, Depends(asgi.mesh)]) -> None:
    async def upload() -> None:
        while (message := (await socket.receive()).get("bytes")) is not None:  # until a close, or a text frame
            for part in split(message):
                await call.send(part)
        await call.send_eof()  # the handler reads the last edits, and its return ends the loop below

    await socket.accept()
    key = name if len(name.encode()) <= MAX_KEY else sha256(name.encode()).digest()
    joiner, code = Joiner(), 1000
    try:
        async with mesh.open(edit, key) as call, trio.open_nursery() as nursery:
            nursery.start_soon(upload)
            async for part in call:
                if message := joiner.add(part):
                    await socket.send_bytes(message)
            nursery.cancel_scope.cancel()
    except* CallError, WebSocketDisconnect, trio.BrokenResourceError:
        code = 1012  # usually the document has moved. The editor connects again, and sends what was not saved
    with suppress(RuntimeError, WebSocketDisconnect):  # the editor may have closed first
        await socket.close(code)
