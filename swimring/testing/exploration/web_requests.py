"""Watch the web program of ``cluster.start(3, app, web=web)`` in an explored test.

An exploration leaves the test's HTTP client alone: it cannot know which requests are safe to repeat. It learns at the
server what a verdict needs: the error behind a status 500, and which WebSockets and event streams are open. It also
records the last requests for the report.
"""

import json
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, Literal

import trio
lazy from starlette.types import ASGIApp, Message, Receive, Scope, Send

from swimring.testing.world.runtime.task_gate import current_host

from .search.script import LoggedRequest
lazy from .run_state import RunState

_FIRST_ERROR: Final = 400


@dataclass(slots=True, kw_only=True)
class _Request:
    """One request. It is a `HeldStream` once it has become a WebSocket or an event stream."""

    run: "(RunState)"  # noqa: UP037 - or the class loads it
    host: str | None = field(default_factory=current_host)
    began: float = field(default_factory=trio.current_time)
    route: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended_by: Literal["client", "route"] | None = None
    is_interrupted: bool = False
    """Whether a generated route has lost its call, and has sent nothing since. It is about to call again."""

    def note_end(self, side: Literal["client", "route"]) -> None:
        self.ended_by = self.ended_by or side

    @property
    def is_lost(self) -> bool:
        # The route on a host that was killed or cut off does not end, but it is outside the cluster.
        was_hit = self.host in self.run.cluster.hit and self.began <= self.run.began[-1]
        return self.ended_by == "route" or was_hit or self.is_interrupted

    def cut(self) -> None:
        if self.ended_by is None:  # a route whose client has left may still have work to finish
            self.route.cancel()


_current_request: Final = ContextVar[_Request | None]("explored_request", default=None)


def note_interruption() -> None:
    """Record that a call has failed which swimring has made for the current request, if there is one."""
    if request := _current_request.get():
        request.is_interrupted = True


def watch_requests(run: RunState, web: ASGIApp) -> ASGIApp:
    """Return ``web``, with its requests reported to ``run``. That changes no schedule."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await web(scope, receive, send)
            return
        run.record.has_web_requests = True
        await run.held_streams.cut_due()
        request = _Request(run=run)
        _current_request.set(request)
        logged = _describe(scope)
        if scope["type"] == "http" and run.ended is None:
            run.record.requests.append(logged)

        async def watched_receive() -> Message:
            message = await receive()
            if message["type"].endswith(".disconnect"):
                request.note_end("client")
            elif message["type"] == "websocket.receive":
                await run.held_streams.cut_due()
            return message

        async def watched_send(message: Message) -> None:
            run.held_streams.note_lost()
            request.is_interrupted = False
            if _opens_stream(message):
                run.held_streams.add(request)
            elif _is_last(message):
                request.note_end("route")
            _note_response(logged, message)
            await send(message)

        try:
            with request.route:
                await web(scope, watched_receive, watched_send)
        except Exception as error:
            if scope["type"] == "http":
                run.note_error(error)
            raise
        finally:
            request.note_end("route")

    return serve


def _describe(scope: Scope) -> LoggedRequest:
    query = scope.get("query_string", b"").decode("latin-1")
    target = f"{scope['path']}?{query}".removesuffix("?")
    key = dict(scope["headers"]).get(b"idempotency-key")
    return LoggedRequest(
        label=f"{scope.get('method')} {target:.100}", idempotency_key=None if key is None else key.decode("latin-1")
    )


def _note_response(logged: LoggedRequest, message: Message) -> None:
    """Keep the status, and the ``detail`` by which a problem of swimring or an error of FastAPI explains it."""
    if message["type"] == "http.response.start":
        logged.status = message["status"]
    elif message["type"] == "http.response.body" and (logged.status or 0) >= _FIRST_ERROR:
        with suppress(ValueError, LookupError, TypeError, RecursionError):  # the body may have any form
            logged.detail = f"{json.loads(message['body'])['detail']!s:.300}"


def _opens_stream(message: Message) -> bool:
    if message["type"] != "http.response.start":
        return bool(message["type"] == "websocket.accept")
    headers = message["headers"] = list(message.get("headers", ()))  # ASGI allows an iterator
    return any(name == b"content-type" and value.startswith(b"text/event-stream") for name, value in headers)


def _is_last(message: Message) -> bool:
    if message["type"] == "http.response.body":
        return not message.get("more_body")
    return bool(message["type"] == "websocket.close")
