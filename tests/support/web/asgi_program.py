"""A minimal ASGI server in the process of a test: it starts a program, sends requests, and stops it."""

from __future__ import annotations

import json
import re
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

import anyio

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable


class ProgramFailed(Exception):
    """The program reported that its start or its end has failed. The text is its message."""


class Response:
    """A response, as far as it has come."""

    def __init__(self) -> None:
        self.status, self.headers, self.body = 0, {}, b""

    def take(self, message: dict[str, Any]) -> None:
        if "status" in message:
            self.status = message["status"]
            self.headers = {name.decode(): value.decode() for name, value in message["headers"]}
        self.body += message.get("body", b"")

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def events(self) -> list[Event]:
        return [event for block in self.body.decode().split("\n\n") if (event := read_event(block)) is not None]


class Event(NamedTuple):
    """A server-sent event whose data is JSON."""

    name: str
    data: Any
    id: str | None = None


def read_event(block: str) -> Event | None:
    """Return the event in some lines; None if they have no data."""
    fields = dict(line.partition(": ")[::2] for line in re.split("\r\n|\r|\n", block))
    return (
        Event(fields.get("event", "message"), json.loads(fields["data"]), fields.get("id"))
        if "data" in fields
        else None
    )


class Connection:
    """The client's end of an open request or WebSocket. The program waits while the client does not read."""

    def __init__(self, to_program: Any, from_program: Any) -> None:
        self._to_program = to_program
        self.messages = from_program
        """The ASGI messages of the program."""

    async def event(self) -> Event | None:
        """Return the next event; None at the end of the response."""
        async for message in self.messages:
            assert message.get("status", 200) == 200, message
            if (event := read_event(message.get("body", b"").decode())) is not None:
                return event
        return None

    async def send(self, content: Any) -> None:
        """Send a message of a WebSocket: bytes as they are, anything else as JSON."""
        message = {"bytes": content} if isinstance(content, bytes) else {"text": json.dumps(content)}
        await self._to_program.send({"type": "websocket.receive", **message})

    async def send_text(self, text: str) -> None:
        """Send a message of a WebSocket as it is."""
        await self._to_program.send({"type": "websocket.receive", "text": text})

    async def receive(self) -> Any:
        """Return the next message of a WebSocket, the code of its close, or the status that refuses it."""
        while (message := await self.messages.receive())["type"] == "websocket.accept":
            pass
        return json.loads(message["text"]) if "text" in message else message.get("code", message.get("status"))


class RunningProgram:
    """A program whose lifespan has started."""

    def __init__(self, program: Callable[..., Any], state: dict[str, Any]) -> None:
        self._program = program
        self._state = state

    async def request(self, method: str, path: str) -> tuple[int, bytes]:
        """Send a request without a body; return the status and the body of the response."""
        response = await self.fetch(method, path)
        return response.status, response.body

    async def post(self, url: str, content: Any = None, **headers: str) -> Response:
        """Send ``content`` as JSON. An underscore in the name of a header is a dash."""
        body = b"" if content is None else content if isinstance(content, bytes) else json.dumps(content).encode()
        return await self.fetch("POST", url, body, **({"content_type": "application/json"} | headers))

    async def fetch(self, method: str, url: str, body: bytes = b"", **headers: str) -> Response:
        """Send a request, and wait for the whole response."""
        response, requests = Response(), [{"type": "http.request", "body": body}]

        async def receive() -> dict[str, Any]:
            if not requests:
                await anyio.sleep_forever()
            return requests.pop()

        async def send(message: dict[str, Any]) -> None:
            response.take(message)

        await self._program(self._scope("http", url, headers) | {"method": method}, receive, send)
        return response

    @asynccontextmanager
    async def connect(self, method: str, url: str, body: bytes = b"", **headers: str) -> AsyncIterator[Connection]:
        """Open a request, or with the method ``WS`` a WebSocket. The client leaves at the end of the block."""
        kind = "websocket" if method == "WS" else "http"
        to_program, receiving = anyio.create_memory_object_stream[dict[str, Any]](100)
        sending, from_program = anyio.create_memory_object_stream[dict[str, Any]]()

        async def send(message: dict[str, Any]) -> None:
            with suppress(anyio.BrokenResourceError):  # hypercorn drops what is sent to a client that has left
                await sending.send(message)

        async def run() -> None:
            with sending:
                await self._program(self._scope(kind, url, headers) | {"method": method}, receiving.receive, send)

        with to_program, receiving:
            to_program.send_nowait(
                {"type": "websocket.connect"} if method == "WS" else {"type": "http.request", "body": body}
            )
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(run)
                with from_program:
                    yield Connection(to_program, from_program)
                to_program.send_nowait({"type": f"{kind}.disconnect", "code": 1001})

    def _scope(self, kind: str, url: str, headers: dict[str, str]) -> dict[str, Any]:
        path, _, query = url.partition("?")
        named = {"host": "test"} | {name.replace("_", "-"): value for name, value in headers.items() if value}
        return {
            "type": kind, "asgi": {"version": "3.0"}, "http_version": "1.1", "scheme": "http",
            "path": unquote(path), "raw_path": path.encode(), "query_string": query.encode(), "root_path": "",
            "headers": [(name.encode(), value.encode()) for name, value in named.items()],
            "client": ("127.0.0.1", 1), "server": ("127.0.0.1", 80), "state": self._state.copy(),
            "extensions": {"websocket.http.response": {}},
        }  # fmt: skip


@asynccontextmanager
async def running_program(program: Callable[..., Any]) -> AsyncIterator[RunningProgram]:
    """Run a program as a server does: its lifespan is a task of its own.

    Raises:
        ProgramFailed: the program did not start, or ended with an error.
    """
    to_program, receiving = anyio.create_memory_object_stream[dict[str, Any]](2)
    sending, from_program = anyio.create_memory_object_stream[dict[str, Any]](2)
    state: dict[str, Any] = {}

    async def run_lifespan() -> None:
        scope = {"type": "lifespan", "asgi": {"version": "3.0"}, "state": state}
        with sending, suppress(Exception):  # the program reports its error in a message
            await program(scope, receiving.receive, sending.send)

    with to_program, receiving, from_program:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(run_lifespan)
            await to_program.send({"type": "lifespan.startup"})
            reply = await from_program.receive()
            if reply["type"] == "lifespan.startup.complete":
                yield RunningProgram(program, state)
                await to_program.send({"type": "lifespan.shutdown"})
                reply = await from_program.receive()
    if reply["type"].endswith(".failed"):  # raised here, it is in no exception group
        raise ProgramFailed(reply["message"])
