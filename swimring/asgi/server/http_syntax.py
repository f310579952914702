"""The bytes of HTTP/1.0 and 1.1 (RFC 9112): the head and the body of a request, and the headers of a response.

The invariant: a proxy in front and this server agree on where a request ends, or the request is refused. Otherwise the
body of one user's request could be read as the request of the next (*request smuggling*, section 11.2).

httptools parses. It limits no size, gives no offset for the end of a request, and skips the body of a request that
offers an upgrade. So it gets one whole head at a time, and a chunked body in a parser of its own. It also knows only a
fixed list of methods, so it gets each request as a GET: no method changes where a request ends (section 6).
"""

import re
from collections.abc import Iterable
from typing import Final

import httptools

MAX_HEAD: Final = 64 * 1024
"""Bytes of a request line with its headers and the empty line. nginx passes on 32 KiB; a cookie has up to 4 KiB."""
EMPTY_LINE: Final = b"\r\n\r\n"
"""The end of a head, and of a chunked body."""

_DECISIVE: Final = frozenset({b"host", b"content-length", b"connection", b"transfer-encoding", b"upgrade", b"expect"})
"""The headers that decide how a request is served."""
_VERSIONS: Final = {b"HTTP/1.1": "1.1", b"HTTP/1.0": "1.0"}
_CHUNKED_HEAD: Final = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
_OF_METHODS: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-!#$%&'*+.^_`|~"
"""The characters of a token, without small letters: ASGI has methods in capitals, and to a proxy ``get`` is no GET."""

_is_header_name: Final = re.compile(rb"[-!#$%&'*+.^_`|~0-9a-zA-Z]+").fullmatch
_find_line_break: Final = re.compile(rb"[\0\n\v\f\r]").search


class Refusal(Exception):
    """The client's bytes are no request that this server takes. It answers with ``status``, and closes."""

    def __init__(self, status: int, cause: str) -> None:
        """Store ``status``, and the ``cause`` that the answer names (RFC 9110, 15.5)."""
        self.status: Final = status
        self.cause: Final = cause


class RequestHead:
    """A head that `read_head` has accepted.

    Attributes:
        target: the path and the query, as they were sent.
        headers: as ASGI has them, with names in lower case.
        body_size: the bytes that follow the head and belong to the request; None if they come in chunks.
        is_last: whether the connection ends after the response.
        awaits_continue: whether the client sends its body only after a 100.
        is_handshake: whether it asks for a WebSocket. Any other upgrade is ignored (RFC 9110, 7.8): after one to
            HTTP/2 a proxy would be a tunnel, whose rules and limits apply to no later request.
    """

    method = target = b""
    version = ""
    body_size: int | None = 0
    is_last = awaits_continue = is_handshake = False

    def __init__(self) -> None:
        """Begin empty. httptools fills it by the two methods."""
        self.headers: list[tuple[bytes, bytes]] = []

    def on_url(self, target: bytes) -> None:
        """Store the target."""
        self.target = target

    def on_header(self, name: bytes, value: bytes) -> None:
        """Store a header, without the white space that httptools keeps behind a value."""
        self.headers.append((name.lower(), value.rstrip(b" \t")))

    def tokens(self, name: bytes) -> list[str]:
        """Return the items of a header that is a list, from all its lines."""
        lines = [value.decode("latin-1") for found, value in self.headers if found == name]
        return [token.strip() for line in lines for token in line.split(",") if token.strip()]


def check_beginning(data: bytes) -> None:
    """Raise `Refusal` if no head begins with ``data``, as with the hello of TLS. Its end would never come."""
    try:
        httptools.HttpRequestParser(None).feed_data(b"GET" + data.lstrip(_OF_METHODS))
    except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
        raise _malformed(data, error) from None


def _malformed(head: bytes, cause: object) -> Refusal:
    """Return the refusal of a head that cannot be parsed."""
    first_line = head.partition(b"\n")[0]
    if first_line[:1].isalpha() and not first_line.isascii():
        return Refusal(400, "the URL has characters outside ASCII: percent-encode them")
    return Refusal(400, f"this is no request of HTTP/1.1: {cause}")


def read_head(data: bytes) -> RequestHead:
    """Return the head in ``data``, which ends with its first empty line.

    Raises:
        Refusal: it is malformed, or of another version.
    """
    head = RequestHead()
    rest = data.lstrip(_OF_METHODS)
    head.method = data[: len(data) - len(rest)]
    if head.method == b"CONNECT":
        raise Refusal(501, "this server is no proxy, and takes no CONNECT")
    try:
        httptools.HttpRequestParser(head).feed_data(b"GET" + rest)
    except httptools.HttpParserUpgrade:
        pass
    except httptools.HttpParserError as error:
        raise _malformed(data, error) from None
    # httptools also takes several spaces in the first line, RTSP, and some folded lines.
    protocol = data[len(head.method) + len(head.target) + 2 : data.index(b"\r\n")]
    if not (protocol.startswith(b"HTTP/") and head.method and head.target.isascii()):
        raise _malformed(data, "its first line needs a method, a URL and a version, with one space between them")
    if (version := _VERSIONS.get(protocol)) is None:
        raise Refusal(505, "this server speaks only HTTP/1.0 and 1.1")
    head.version = version
    if data.count(b"\n") != len(head.headers) + 2:
        raise _malformed(data, "each header needs exactly one line")
    _read_decisive_headers(head)
    return head


def _read_decisive_headers(head: RequestHead) -> None:
    is_1_0 = head.is_last = head.version == "1.0"
    hosts = lengths = 0
    for name, value in head.headers:
        if name not in _DECISIVE:
            continue
        if name == b"host":
            hosts += 1
        elif name == b"content-length":
            lengths += 1
            if not value.isdigit() or len(value) > 18:
                raise Refusal(400, "Content-Length is a number of at most 18 digits")
            head.body_size = int(value)
        elif name == b"connection":
            head.is_last |= b"close" in value.lower()
        elif name == b"transfer-encoding":
            lengths += 1
            if is_1_0:
                raise Refusal(400, "HTTP/1.0 has no Transfer-Encoding")
            if value.lower() != b"chunked":
                raise Refusal(501, "chunked is the only Transfer-Encoding that this server takes")
            head.body_size = None
        elif name == b"expect":
            head.awaits_continue = value.lower() == b"100-continue" and not is_1_0
        elif value.lower() == b"websocket" and head.method == b"GET":
            head.is_handshake = "upgrade" in map(str.lower, head.tokens(b"connection"))
    lacks_host = hosts == 0 and not is_1_0
    if hosts > 1 or lacks_host:
        raise Refusal(400, "a request needs exactly one header Host")
    if lengths > 1:
        raise Refusal(400, "a request has at most one Content-Length or Transfer-Encoding")


class SizedBody:
    """A body whose size is in ``Content-Length``.

    Attributes:
        missing: the bytes that have yet to come.
    """

    def __init__(self, size: int) -> None:
        """Begin before its first byte."""
        self.missing = size
        self.is_complete = not size

    def take(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the part of the body that is in ``data``, and the bytes behind its end."""
        part = data[: self.missing]
        self.missing -= len(part)
        self.is_complete = not self.missing
        return part, data[len(part) :]


class ChunkedBody:
    """A body in chunks (RFC 9112, 7.1). Its trailers are dropped."""

    missing: Final = None

    def __init__(self) -> None:
        """Begin before its first byte."""
        self.is_complete = False
        self._parts: list[bytes] = []
        self._tail = b""
        """The last bytes that the parser has got, in which an empty line may have begun."""
        self._framing = 0
        """The bytes since the last part of the body. httptools would collect a trailer of any size."""
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        self._parser.feed_data(_CHUNKED_HEAD)

    def take(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the part of the body that is in ``data``, and the bytes behind its end.

        Raises:
            Refusal: the chunks are malformed.
        """
        start = len(self._tail)
        data = self._tail + data
        # The body can end only at an empty line. So the parser gets the bytes up to one, and then up to the next.
        while self._parser is not None and start < len(data):
            found = data.find(EMPTY_LINE, max(start - len(EMPTY_LINE) + 1, 0))
            end = len(data) if found < 0 else found + len(EMPTY_LINE)
            self._framing += end - start
            try:
                self._parser.feed_data(data[start:end])
            except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
                raise Refusal(400, f"the chunks of the body are malformed: {error}") from None
            if self._framing > MAX_HEAD:
                raise Refusal(431, f"the trailers or chunk extensions have more than {MAX_HEAD} bytes")
            start = end
        self._tail = data[1 - len(EMPTY_LINE) :]
        part = b"".join(self._parts)
        self._parts.clear()
        return part, data[start:]

    def on_body(self, part: bytes) -> None:
        """Store a part, for httptools."""
        self._parts.append(part)
        self._framing = 0

    def on_message_complete(self) -> None:
        """Note the end, for httptools."""
        self.is_complete = True
        self._parser = None  # it refers to this object


def check_headers(
    headers: Iterable[tuple[bytes, bytes]], date_line: bytes = b""
) -> tuple[list[bytes], int | None, set[bytes]]:
    """Return the lines of a response's plain headers, the size of its body, and the options of ``Connection``.

    The first line is ``date_line``, unless ``headers`` have a date.

    Raises:
        RuntimeError: a header would break the framing of the response.
    """
    lines = [date_line]
    size = None
    is_chunked = False
    options = set[bytes]()
    for name, value in headers:
        name = bytes(name).strip()
        value = bytes(value).strip()
        if not _is_header_name(name) or _find_line_break(value):  # it could add headers, or a whole response
            raise RuntimeError(f"the header {name!r} has a character that HTTP does not allow there")
        lowered = name.lower()
        if lowered == b"content-length":
            if not value.isdigit() or size not in (None, int(value)):
                raise RuntimeError("Content-Length is one number")
            size = int(value)
        elif lowered == b"transfer-encoding":
            if value.lower() != b"chunked":
                raise RuntimeError("chunked is the only Transfer-Encoding")
            is_chunked = True
        elif lowered == b"connection":
            options.update(option.strip() for option in value.lower().split(b","))
        elif lowered == b"date":  # a response has only one (RFC 9110, 5.3)
            lines[0] = b"date: %b\r\n" % value
        else:
            lines.append(b"%b: %b\r\n" % (name, value))
    return lines, None if is_chunked else size, options
