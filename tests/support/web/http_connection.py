"""A client on one connection to an HTTP server in this process, and responses for the server."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import h11
import trio
import trio.testing

from swimring.admin.http.http_types import HttpRequest, HttpResponse, Send, json_response, sse_event
from swimring.admin.http.server import HttpServer

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.admin.http.http_types import Respond


async def answer(request: HttpRequest) -> HttpResponse:
    match request.path:
        case "/echo":
            return json_response({"method": request.method, "query": request.query, "body": request.body})
        case "/break":
            raise ZeroDivisionError("a secret")
        case "/stream":
            return HttpResponse(body=ticking, content_type="text/event-stream")
        case "/flood":
            return HttpResponse(body=flooding)
        case _:
            return HttpResponse(status=404, body=b"no")


async def ticking(send: Send) -> None:
    for number in range(10**6):
        await send(sse_event("tick", number))
        await trio.sleep(1)


async def flooding(send: Send) -> None:
    while True:
        await send(b"x" * 65_536)


class Talk:
    """A client on one connection."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream = stream
        self.http = h11.Connection(h11.CLIENT)

    async def next(self) -> object:
        while (found := self.http.next_event()) is h11.NEED_DATA:
            self.http.receive_data(bytes(await self.stream.receive_some(65_536)))
        return found

    async def ask(self, target: str, *, method: str = "GET", body: bytes = b"", host: str = "localhost:1") -> None:
        headers = [("Host", host), ("Content-Length", str(len(body)))]
        head = self.http.send(h11.Request(method=method, target=target, headers=headers))
        parts = [head, self.http.send(h11.Data(data=body)), self.http.send(h11.EndOfMessage())]
        await self.stream.send_all(b"".join(part or b"" for part in parts))

    async def response(self) -> tuple[int, bytes]:
        head = await self.next()
        assert isinstance(head, h11.Response), head
        body = b""
        while isinstance(piece := await self.next(), h11.Data):
            body += piece.data
        return head.status_code, body


@asynccontextmanager
async def talking(answer: Respond = answer) -> AsyncIterator[Talk]:
    async with trio.open_nursery() as nursery:
        ours, theirs = trio.testing.memory_stream_pair()
        nursery.start_soon(HttpServer(answer).serve, theirs)
        yield Talk(ours)
        await ours.aclose()
