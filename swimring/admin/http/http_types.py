"""HTTP request, response and server-sent event."""

import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from swimring._internal.key_lines import key_to_json, to_key

HTML: Final = "text/html; charset=utf-8"
JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"
EVENTS: Final = "text/event-stream"

Send: TypeAlias = Callable[[bytes], Awaitable[None]]
"""Sends a piece of a streamed body. It waits while the client is slow, up to a bound."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpRequest:
    """A complete request.

    Attributes:
        method: such as GET or POST. A HEAD request is a GET whose response has no body.
        path: without the query, decoded.
        query: the last value of each parameter.
        headers: by their names in lower case.
        body: at most 64 KiB.
    """

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpResponse:
    """A response.

    Attributes:
        status: the status code.
        body: all bytes, or a function that sends them. The function is cancelled when the client disconnects.
        content_type: the media type.
        headers: further headers.
    """

    status: int = 200
    body: bytes | Callable[[Send], Awaitable[None]] = b""
    content_type: str = TEXT
    headers: Mapping[str, str] = field(default_factory=dict)


Respond: TypeAlias = Callable[[HttpRequest], Awaitable[HttpResponse]]
"""Returns the response to a request. If it raises, the client gets a 500 without details."""


def json_response(value: object, *, status: int = 200) -> HttpResponse:
    """Return `value` as JSON."""
    return HttpResponse(status=status, body=_to_json(value).encode(), content_type=JSON)


def error_response(status: int, text: str, headers: Mapping[str, str] | None = None) -> HttpResponse:
    """Return an error with its reason and, if the client caused it, the remedy."""
    response = json_response({"error": text}, status=status)
    return response if headers is None else replace(response, headers=headers)


def sse_event(name: str, value: object) -> bytes:
    """Encode a server-sent event (https://html.spec.whatwg.org/multipage/server-sent-events.html)."""
    return f"event: {name}\ndata: {_to_json(value)}\n\n".encode()


def _to_json(value: object) -> str:
    """Encode `value`. JSON has no infinity and no NaN, so they become null: a browser would refuse the whole text."""
    try:
        return json.dumps(value, default=_to_text, separators=(",", ":"), allow_nan=False)
    except ValueError:
        finite = json.loads(json.dumps(value, default=_to_text), parse_constant=lambda _name: None)
        return json.dumps(finite, separators=(",", ":"))


def listed_key(key: str | bytes) -> str:
    """Return a key in the form that the routes read back. A text needs that too, if it looks like a quoted key."""
    return key_to_json(to_key(key) if isinstance(key, bytes) else key)


def _to_text(value: object) -> object:
    return listed_key(value) if isinstance(value, bytes) else str(value)
