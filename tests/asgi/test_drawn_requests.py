"""Drawn and damaged requests: h11 agrees on each that the server accepts, and on where it ends.

A proxy with another parser could otherwise be made to pass on a request inside a body. ``--seeds N`` draws more.
"""

import random
import re
from itertools import pairwise

import h11
import pytest
import trio
import trio.testing

from swimring.asgi.server import http_syntax
from swimring.asgi.server.http_syntax import EMPTY_LINE, ChunkedBody, Refusal, SizedBody, read_head
from tests.support.web.http_server import open_server

pytestmark = pytest.mark.slow

METHODS = [b"GET", b"POST", b"POST", b"PUT", b"DELETE", b"HEAD", b"OPTIONS", b"PATCH"]
ODD_METHODS = [b"get", b"CONNECT", b"PRI", b"QUERY", b"M-SEARCH", b"BREW", b"SOURCE", b"DESCRIBE", b"\r\nGET", b"GET "]
TARGETS = [b"/", b"/a/b?key=k", b"/caf%C3%A9?x=%20&y", b"/a%2Fb", b"//a", b"/?", b"/a?b?c", b"/%ff%", b"/{a}|[b]"]
ODD_TARGETS = [b"*", b"http://localhost/a", b"/a#b", b"/\xc3\xa9", b"/a\tb", b"/a b", b"", b"a", b"/\x7f", b"/a\x0c"]
ODD_VERSIONS = [b"HTTP/1.0", b"HTTP/2.0", b"HTTP/0.9", b"HTTP/1.2", b"http/1.1", b"RTSP/1.0", b"HTTP/1.1 ", b""]
HEADERS = [
    b"Accept: */*", b"Cookie: a=1; b=2", b"cookie: c=3", b"X-Empty:", b"X-Gap:  a  b \t", b"X:\ty", b"X-8: \xe9\xff",
    b"Connection: keep-alive", b"Sec-Fetch-Site: cross-site", b"Sec-Fetch-Site: same-origin", b"X_Under.score!: 1",
]  # fmt: skip
ODD_HEADERS = [
    b"Host: other.example", b"Host:", b"Connection: close", b"Connection: Close ", b"Connection: keep-alive, close",
    b"Proxy-Connection: close", b"Connection: upgrade", b"Upgrade: other", b"Expect: 100-continue", b"Expect: other",
    b"Transfer-Encoding: chunked", b"Transfer-Encoding: gzip", b"Transfer-Encoding : chunked", b"Transfer-Encoding:",
    b"Transfer_Encoding: chunked", b"Transfer-Encoding:\r\n chunked", b"X: a\r\n Content-Length: 3", b"X:\r\n b",
    b"Content-Length: 0", b"Content-Length: 3", b"Content-Length: 3, 3", b"Content-Length: +3", b"Content-Length: 03 ",
    b"Content-Length: 0x3", b"Content-Length: 3 3", b"Content-Length:", b"Content-Length : 3", b"Content-Length:\t3\t",
    b"Content-Length: " + b"0" * 30 + b"3", b"Content-Length: 18446744073709551619", b"Content-Length: 1_0",
    b"X: a\nContent-Length: 3", b"X: a\rContent-Length: 3", b"X: a\n", b"X: \0", b"X: \x0b", b"X: \x01", b"X: \x7f",
    b": a", b"No colon", b"Bad Name: 1", b" X: 1", b"\xe9: 1",
]  # fmt: skip
SMUGGLED = b"GET /smuggled HTTP/1.1\r\nHost: localhost\r\n\r\n"
BODIES = [b"", b"abc", b'{"by": 1}', b"0\r\n\r\n", b"\r\n\r\n", SMUGGLED, b"x" * 70_000]
ANSWERS = [
    "plain", "plain", "plain", "parts", "chunked", "204", "304", "close", "raise", "return", "break", "long", "inject",
    "twice",
]  # fmt: skip
DAMAGE = b"\r\n\r\n \t:,;\0\x0b\x0c\x7f\x80\xff019-+#%/"


def draw_request(rng, oddness):
    def usually(usual, odd):
        return rng.choice(odd if rng.random() < oddness else usual)

    body = rng.choice(BODIES)
    headers = [b"Host: localhost"] * (rng.random() > oddness / 2) + rng.sample(HEADERS, rng.randrange(4))
    headers += [rng.choice(ODD_HEADERS) for _ in range(4) if rng.random() < oddness]
    headers.append(b"X-Answer: " + rng.choice(ANSWERS).encode())
    if body and rng.random() < oddness:
        headers.append(b"Transfer-Encoding: chunked")
        body = b"%x\r\n%b\r\n0\r\n%b\r\n" % (len(body), body, rng.choice([b"", b"Trailer: 1\r\n"]))
    elif body:
        headers.append(b"Content-Length: %d" % len(body))
    rng.shuffle(headers)
    first = usually(METHODS, ODD_METHODS), usually(TARGETS, ODD_TARGETS), usually([b"HTTP/1.1"], ODD_VERSIONS)
    head = bytearray(b"\r\n".join([b" ".join(first), *headers, b"", b""]))
    while rng.random() < oddness:
        at = rng.randrange(len(head))
        head[at : at + rng.randrange(2)] = rng.choice([b"", bytes([rng.choice(DAMAGE)]), rng.randbytes(1)])
    return bytes(head) + body


async def repeat_request(scope, receive, send):
    """Answer with all that the request was, in the manner that its header asks for."""
    message, body = {"more_body": True}, b""
    while message.get("more_body"):
        message = await receive()
        body += message.get("body", b"")
    if message["type"] == "http.disconnect":
        return
    manner = dict(scope["headers"]).get(b"x-answer", b"").decode("latin-1")
    text = ascii([sorted(scope.items()), len(body), body[:99], body[-99:]]).encode()
    headers = {
        "parts": [],
        "chunked": [(b"Transfer-Encoding", b"chunked"), (b"content-length", b"1")],
        "close": [(b"Connection", b"Close")],
        "long": [(b"content-length", b"1")],
        "inject": [(b"x", b"a\r\nset-cookie: b")],
    }.get(manner, [(b"content-length", b"%d" % len(text)), (b"X-Mixed", b" a b ")])
    if manner == "raise":
        raise RuntimeError("a bug in the program")
    if manner == "return":
        return
    await send(
        {"type": "http.response.start", "status": int(manner) if manner in {"204", "304"} else 200, "headers": headers}
    )
    await send({"type": "http.response.body", "body": text[:50], "more_body": True})
    if manner != "break":
        await send({"type": "http.response.body", "body": text[50:]})
    if manner == "twice":
        await send({"type": "http.response.body", "body": b"more"})


def cut(data, rng):
    cuts = sorted(rng.randrange(1, min(len(data), rng.choice([200, len(data)]))) for _ in range(3))
    return [data[start:end] for start, end in pairwise([0, *cuts, len(data)])]


def read_by_the_server(data, rng):
    """Return the head, the body and the bytes behind it; None for a request that is refused or incomplete."""
    first, found, rest = data.lstrip(b"\r\n").partition(EMPTY_LINE)
    if not found:
        return None
    try:
        head = read_head(first + EMPTY_LINE)
        body = ChunkedBody() if head.body_size is None else SizedBody(head.body_size)
        parts = [body.take(piece) for piece in cut(rest, rng)]
    except Refusal:
        return None
    if not body.is_complete:
        return None
    content, behind = map(b"".join, zip(*parts, strict=True))
    return (head.method, head.target, head.headers), content, behind


def read_by_h11(data):
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(data.lstrip(b"\r\n"))
    request = parser.next_event()
    content = b""
    while isinstance(event := parser.next_event(), h11.Data):
        content += event.data
    assert isinstance(event, h11.EndOfMessage), data[:400]
    return (request.method, request.target, list(request.headers)), content, parser.trailing_data[0]


def compare_with_h11(seed):
    rng, accepted = random.Random(seed), 0
    for _ in range(5000):
        data = draw_request(rng, rng.choice([0.1, 0.3])) + SMUGGLED
        if (found := read_by_the_server(data, rng)) is not None:
            accepted += 1
            assert found == read_by_h11(data), f"h11 reads another request in {data[:400]}"
    assert accepted > 1000


def test_h11_reads_each_accepted_request_in_the_same_way(seed):
    compare_with_h11(seed)


def test_planted_bug_chunks_are_not_noticed(monkeypatch):
    monkeypatch.setattr(http_syntax, "_DECISIVE", http_syntax._DECISIVE - {b"transfer-encoding"})
    with pytest.raises(AssertionError, match="h11 reads another request"):
        compare_with_h11(0)


def test_a_chunked_body_ends_at_the_same_byte_wherever_it_is_cut():
    data = b"6\r\n\r\n\r\n\r\n\r\n3;a=b\r\n0\r\n\r\n0\r\nTrailer: 1\r\n\r\n\r\n\r\nnext"
    for size in range(1, len(data)):
        body = ChunkedBody()
        parts = [body.take(data[start : start + size]) for start in range(0, len(data), size)]
        assert [*map(b"".join, zip(*parts, strict=True))] == [b"\r\n\r\n\r\n0\r\n", b"\r\n\r\nnext"], size


def test_a_trailer_without_an_end_is_refused():
    body = ChunkedBody()
    body.take(b"0\r\nTrailer: ")
    with pytest.raises(Refusal):
        body.take(b"x" * http_syntax.MAX_HEAD)


def test_the_answers_do_not_depend_on_how_the_requests_are_cut(seed):
    def comparable(received):
        # A 100 is left out if the body has arrived already.
        return re.sub(rb"HTTP/1\.1 100 \r\n\r\n|date: .*?GMT", b"", received)

    async def main():
        rng = random.Random(seed)
        async with open_server(repeat_request) as server:
            for _ in range(100):
                oddness = rng.choice([0, 0.05, 0.2])
                sent = b"".join(draw_request(rng, oddness) for _ in range(rng.randint(1, 3))) + SMUGGLED
                whole = await server.exchange(sent)
                in_pieces = await server.exchange(*cut(sent, rng), pause=rng.choice([0.01, 0.01, 0.7]))
                assert comparable(whole) == comparable(in_pieces), sent[:400]
            await trio.sleep(60)
            assert server.is_empty

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
