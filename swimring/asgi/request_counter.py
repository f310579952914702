"""ASGI middleware that counts the requests of a web program in a `WebTraffic`.

A request is counted when its status is sent, and timed until then. So an event stream that lasts a day counts at once,
and does not look slow. A program that ends without sending a status counts as 500, which the server then answers.

A WebSocket counts with the status of its handshake, and once more with 500 if its route raises later.
"""

import sys
from collections.abc import Awaitable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import trio
from trio.lowlevel import current_task
lazy from starlette.types import ASGIApp, Message, Receive, Scope, Send

from swimring._internal.nested_errors import leaves_of
from swimring.errors import CallError
from swimring.observe.web_traffic import CLIENT_LEFT, WEBSOCKET, WebTraffic, route_of

_ACCEPTED: Final = 101
_FAILED: Final = 500
_HANDSHAKES: Final = {"websocket.accept": _ACCEPTED, "websocket.close": 403}
_DEPARTURES: Final = frozenset({"Cancelled", "ClientDisconnect"})
"""The errors that are no failures of a route. They are named, since their modules need the extra ``web``."""
_SOCKET_DEPARTURES: Final = _DEPARTURES | {"ClientLeft", "WebSocketDisconnect"}
"""The same for a WebSocket. A plain request gets these errors only from the socket of another client."""
_INNER_PROGRAMS: Final = ("middleware_stack", "asgi_handler")
"""The attribute to which Starlette and FastAPI pass each request, and that of Litestar."""


def counted(program: ASGIApp, traffic: WebTraffic) -> ASGIApp:
    """Return ``program`` with its requests counted. Call this on the event loop that will serve it."""
    now = trio.lowlevel.current_clock().current_time
    batch = traffic.batch
    unanswered = traffic.unanswered

    async def run(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await _run_other(program, traffic, scope, receive, send)
        began = now()
        number = id(scope)
        unanswered[number] = began, scope, current_task()

        def count_and_send(message: Message) -> Awaitable[None]:
            if "status" in message and number in unanswered:
                del unanswered[number]
                status = message["status"]
                if status == _FAILED:
                    status = _status_of_failure()
                # This is `WebTraffic.add`, without the cost of a call.
                if (ended := now()) >= traffic.batch_ends:
                    traffic.begin_batch(ended)
                batch[scope["method"], route_of(scope), status].append(ended - began)
            return send(message)

        try:
            return await program(scope, receive, count_and_send)
        finally:
            if number in unanswered:
                del unanswered[number]
                traffic.add((scope["method"], route_of(scope), _status_of_failure()), now() - began, now=now())

    return run


def traffic_of(observers: Iterable[object]) -> list[WebTraffic]:
    """Return where the `Metrics` among ``observers`` count requests. Their module needs an extra."""
    return [traffic for observer in observers if (traffic := getattr(observer, "_web_traffic", None)) is not None]


@contextmanager
def counting_inside(program: object, traffic: WebTraffic) -> Iterator[None]:
    """Count the requests of a framework's program while the block runs. Its server already holds the program itself."""
    name = next((name for name in _INNER_PROGRAMS if getattr(program, name, None) is not None), None)
    if name is None:
        yield
        return
    inner = getattr(program, name)
    setattr(program, name, counted(inner, traffic))
    try:
        yield
    finally:
        setattr(program, name, inner)


async def _run_other(program: ASGIApp, traffic: WebTraffic, scope: Scope, receive: Receive, send: Send) -> None:
    if scope["type"] != "websocket":
        await program(scope, receive, send)
        return
    began = trio.current_time()
    status = None

    def count(answer: int) -> int:
        now = trio.current_time()
        traffic.add((WEBSOCKET, route_of(scope), answer), now - began, now=now)
        if answer == _ACCEPTED:
            traffic.websockets += 1
        return answer

    def count_and_send(message: Message) -> Awaitable[None]:
        nonlocal status
        if status is None:
            status = count(_HANDSHAKES.get(message["type"]) or message.get("status", _FAILED))
        return send(message)

    try:
        await program(scope, receive, count_and_send)
    except Exception as error:
        # A call of the route has a finding of its own.
        has_bug = not all(
            type(leaf).__name__ in _SOCKET_DEPARTURES or isinstance(leaf, CallError) for leaf in leaves_of(error)
        )
        if status == _ACCEPTED and has_bug:
            began = trio.current_time()  # or the socket's whole life would count as a slow request
            count(_FAILED)
        raise
    finally:
        if status is None:
            count(_status_of_failure(_SOCKET_DEPARTURES))
        elif status == _ACCEPTED:
            traffic.websockets -= 1


def _status_of_failure(departures: frozenset[str] = _DEPARTURES) -> int:
    """Return the status for the error that is being handled. Starlette answers even a broken upload with 500."""
    error = sys.exception()
    has_left = error is not None and all(type(leaf).__name__ in departures for leaf in leaves_of(error))
    return CLIENT_LEFT if has_left else _FAILED
