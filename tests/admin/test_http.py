from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any

import h11
import pytest
import trio
import trio.testing

from swimring.admin.http import create_routes, open_admin
from swimring.admin.http.http_types import HttpRequest, HttpResponse, Send
from swimring.admin.http.server import (
    MAX_BODY,
    MAX_CONNECTIONS,
    MAX_HEAD,
    REQUEST_WITHIN,
    SENT_WITHIN,
    HttpServer,
    open_http,
)
from tests.support.web.http_connection import Talk, answer, talking


async def test_requests_are_answered_one_after_the_other_on_one_connection() -> None:
    async with talking() as talk:
        await talk.ask("/echo?a=1&b=%20x", method="POST", body=b"hello")
        status, body = await talk.response()
        assert (status, json.loads(body)) == (200, {"method": "POST", "query": {"a": "1", "b": " x"}, "body": "hello"})
        talk.http.start_next_cycle()
        await talk.ask("/nothing")
        assert await talk.response() == (404, b"no")


async def test_a_head_is_answered_without_its_body() -> None:
    async with talking() as talk:
        await talk.ask("/echo", method="HEAD")
        assert await talk.response() == (200, b"")


async def test_an_error_after_a_head_has_its_body() -> None:
    async with talking() as talk:
        await talk.ask("/echo", method="HEAD")
        await talk.response()
        talk.http.start_next_cycle()
        await talk.stream.send_all(b"POST /echo HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999\r\n\r\n")
        head, _, body = bytes(await talk.stream.receive_some(65_536)).partition(b"\r\n\r\n")
        body = body or bytes(await talk.stream.receive_some(65_536))
        assert head.startswith(b"HTTP/1.1 413 ")
        assert b"more than" in body


async def test_an_error_of_a_view_is_logged_and_hidden_from_the_client(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with talking() as talk:
        await talk.ask("/break")
        status, body = await talk.response()
    assert status == 500
    assert b"secret" not in body
    assert "a secret" in caplog.text


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1:8079", "[::1]:8079", "LOCALHOST"])
async def test_requests_for_loopback_names_are_accepted(host: str) -> None:
    async with talking() as talk:
        await talk.ask("/echo", host=host)
        assert (await talk.response())[0] == 200


@pytest.mark.parametrize("host", ["evil.example", "evil.example:8079", "localhost.evil.example", ""])
async def test_requests_for_a_foreign_host_name_are_refused(host: str) -> None:
    async with talking() as talk:
        await talk.ask("/echo", host=host)
        assert (await talk.response())[0] == 421


async def test_a_health_check_in_http_1_0_needs_no_host() -> None:
    async with talking() as talk:
        await talk.stream.send_all(b"GET /echo HTTP/1.0\r\n\r\n")
        assert bytes(await talk.stream.receive_some()).startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize(
    ("path", "is_open"), [("/livez", True), ("/metrics", True), ("/", False), ("/api/keys", False)]
)
async def test_a_port_off_loopback_answers_only_monitors_under_a_foreign_name(path, is_open, caplog) -> None:
    async with open_http("0.0.0.0", 0, answer) as port, await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: node.example\r\n\r\n".encode())
        assert bytes(await stream.receive_some()).startswith(b"HTTP/1.1 421") != is_open
    assert "not on loopback" not in caplog.text


@pytest.mark.parametrize("name", ["Ops.Example.com", "ops.local:8443", "10.0.0.7", "[fd00::7]:8079"])
async def test_admin_host_takes_each_host_that_a_url_can_have(name: str) -> None:
    async with open_admin("127.0.0.1:0", create_routes(), [name]) as url:
        async with await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2].strip("/"))) as stream:
            await stream.send_all(f"GET / HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
            assert bytes(await stream.receive_some()).startswith(b"HTTP/1.1 200")


async def test_every_loopback_address_counts_as_this_machine(caplog: pytest.LogCaptureFixture) -> None:
    async with open_admin("127.0.0.2:0", create_routes()) as url:
        assert url is not None
        host = url.removeprefix("http://").removesuffix("/")
        for name, status in ((host, b"200"), ("evil.example", b"421")):
            async with await trio.open_tcp_stream("127.0.0.2", int(host.partition(":")[2])) as stream:
                await stream.send_all(f"GET /livez HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
                assert bytes(await stream.receive_some()).startswith(b"HTTP/1.1 " + status)
    assert "not on loopback" not in caplog.text


async def test_responses_have_the_date() -> None:
    async with talking() as talk:
        await talk.ask("/echo")
        head = await talk.next()
        assert isinstance(head, h11.Response)
        sent = parsedate_to_datetime(dict(head.headers)[b"date"].decode())
        assert abs((datetime.now(UTC) - sent).total_seconds()) < 60


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"\x16\x03\x01 hello TLS\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + b"x" * MAX_HEAD, b"431"),
        (b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999\r\n\r\n" + b"x" * (MAX_BODY + 1), b"413"),
        (b"GET / HTTP/1.1\r\n\r\n", b"400"),
    ],
    ids=["no HTTP", "too much head", "too much body", "no host"],
)
async def test_an_invalid_request_gets_an_error_and_the_connection_is_closed(sent: bytes, status: bytes) -> None:
    async with talking() as talk:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(talk.stream.send_all, sent)
            received = await talk.stream.receive_some(65_536)
            assert received.startswith(b"HTTP/1.1 " + status)
            while await talk.stream.receive_some(65_536):
                pass
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("target", ["//[", "/?" + "&".join(f"a{number}=1" for number in range(33))])
async def test_an_invalid_target_is_a_client_error_and_is_not_logged(
    target: str, method: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with talking() as talk:
        await talk.ask(target, method=method)
        assert (await talk.response())[0] == 400
        talk.http.start_next_cycle()
        await talk.ask("/nothing")
        assert await talk.response() == (404, b"no")
    assert caplog.text == ""


async def test_the_time_limit_covers_the_whole_request(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def dribble(stream: trio.abc.Stream) -> None:
        for byte in b"GET /echo HTTP/1.1\r\nHost: localhost\r\nX: " + b"x" * 100:
            await stream.send_all(bytes([byte]))
            await trio.sleep(1)

    async with talking() as talk, trio.open_nursery() as nursery:
        began = trio.current_time()
        nursery.start_soon(dribble, talk.stream)
        assert (await talk.stream.receive_some(65_536)).startswith(b"HTTP/1.1 408")
        assert trio.current_time() - began == pytest.approx(REQUEST_WITHIN)
        nursery.cancel_scope.cancel()


async def test_a_client_that_disconnects_during_its_request_leaves_no_connection() -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    server = HttpServer(answer)
    await ours.send_all(b"POST /echo HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\nhalf")
    await ours.aclose()
    await server.serve(theirs)
    assert server._open == 0


@pytest.mark.parametrize("sent", [b"", b"GET /nothing HTTP/1.1\r\nHost: localhost\r\n\r\n"], ids=["new", "kept alive"])
async def test_an_idle_connection_is_closed_without_a_response(
    sent: bytes, autojump_clock: trio.testing.MockClock
) -> None:
    async with talking() as talk:
        if sent:
            await talk.stream.send_all(sent)
            assert (await talk.response())[0] == 404
        began = trio.current_time()
        assert await talk.stream.receive_some(65_536) == b""
        assert trio.current_time() - began == pytest.approx(REQUEST_WITHIN)


async def test_a_client_that_waits_for_permission_is_refused_before_it_sends_a_large_body() -> None:
    head = f"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: {MAX_BODY + 1}\r\nExpect: 100-continue\r\n\r\n"
    async with talking() as talk:
        await talk.stream.send_all(head.encode())
        assert (await talk.stream.receive_some(65_536)).startswith(b"HTTP/1.1 413")


async def test_a_client_that_sends_a_large_body_gets_the_refusal_and_no_reset() -> None:
    async with open_http("127.0.0.1", 0, answer) as port:
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            size = 8 * 1024 * 1024
            await stream.send_all(f"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: {size}\r\n\r\n".encode())
            await stream.send_all(bytes(size))
            received = b"".join([chunk async for chunk in stream])
    assert received.startswith(b"HTTP/1.1 413")
    assert b"connection: close" in received.lower()


class WithoutIPv6(trio.abc.HostnameResolver):
    """Resolves each name to an address that this machine lacks, and to 127.0.0.1."""

    async def getaddrinfo(self, host: Any, port: Any, *_: int) -> Any:
        found = (trio.socket.AF_INET, trio.socket.SOCK_STREAM, 6, "")
        return [(*found, (address, port)) for address in ("192.0.2.1", "127.0.0.1")]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> Any:
        raise NotImplementedError


async def test_localhost_is_bound_where_it_has_no_ipv6() -> None:
    trio.socket.set_custom_hostname_resolver(WithoutIPv6())
    async with open_http("localhost", 0, answer) as port, await trio.open_tcp_stream("127.0.0.1", port) as stream:
        talk = Talk(stream)
        await talk.ask("/nothing")
        assert (await talk.response())[0] == 404


async def test_closing_the_server_cancels_running_responses(autojump_clock: trio.testing.MockClock) -> None:
    began, ended = trio.Event(), trio.Event()

    async def answer(_request: HttpRequest) -> HttpResponse:
        began.set()
        try:
            await trio.sleep_forever()
        finally:
            ended.set()
        raise AssertionError

    ours, theirs = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(HttpServer(answer).serve, theirs)
        await Talk(ours).ask("/")
        await began.wait()
        nursery.cancel_scope.cancel()
    assert ended.is_set()
    assert await ours.receive_some(1) == b""


async def test_a_streamed_body_is_cancelled_when_the_client_disconnects(autojump_clock: trio.testing.MockClock) -> None:
    ended = trio.Event()

    async def answer(_request: HttpRequest) -> HttpResponse:
        return HttpResponse(body=write)

    async def write(send: Send) -> None:
        await send(b"first")
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    async with talking(answer) as talk:
        await talk.ask("/")
        assert isinstance(await talk.next(), h11.Response)
        assert isinstance(await talk.next(), h11.Data)
        assert not ended.is_set()
        await talk.stream.aclose()
        with trio.fail_after(1):
            await ended.wait()


async def test_a_streamed_body_that_fails_ends_only_its_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def answer(request: HttpRequest) -> HttpResponse:
        return HttpResponse(body=fail if request.path == "/long" else b"short")

    async def fail(send: Send) -> None:
        await send(b"first")
        raise ZeroDivisionError("a secret")

    async with open_http("127.0.0.1", 0, answer) as port:
        for path, expected in (("/long", None), ("/", (200, b"short"))):
            async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                talk = Talk(stream)
                await talk.ask(path)
                if expected is not None:
                    assert await talk.response() == expected
                    continue
                assert isinstance(await talk.next(), h11.Response)
                with pytest.raises(h11.RemoteProtocolError):
                    while True:
                        await talk.next()
    assert "a secret" in caplog.text


async def test_events_arrive_one_by_one(autojump_clock: trio.testing.MockClock) -> None:
    async with talking() as talk:
        await talk.ask("/stream")
        assert isinstance(await talk.next(), h11.Response)
        for number in range(3):
            piece = await talk.next()
            assert isinstance(piece, h11.Data)
            assert bytes(piece.data) == f"event: tick\ndata: {number}\n\n".encode()


async def test_a_client_that_does_not_read_is_dropped(autojump_clock: trio.testing.MockClock) -> None:
    ours, theirs = trio.testing.lockstep_stream_pair()  # sending waits until the other end reads
    async with trio.open_nursery() as nursery:
        with trio.fail_after(2 * SENT_WITHIN):
            nursery.start_soon(Talk(ours).ask, "/flood")
            await HttpServer(answer).serve(theirs)
        nursery.cancel_scope.cancel()


async def test_a_connection_beyond_the_bound_replaces_the_oldest_idle_one() -> None:
    server = HttpServer(answer)
    async with trio.open_nursery() as nursery:
        clients = []
        for _ in range(MAX_CONNECTIONS + 1):
            ours, theirs = trio.testing.memory_stream_pair()
            clients.append(ours)
            nursery.start_soon(server.serve, theirs)
            await trio.testing.wait_all_tasks_blocked()
        assert await clients[0].receive_some(1) == b""
        for client in clients[1], clients[-1]:
            talk = Talk(client)
            await talk.ask("/nothing")
            assert (await talk.response())[0] == 404
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_refused_clients_and_those_that_do_not_read_free_space(autojump_clock: trio.testing.MockClock) -> None:
    server = HttpServer(answer)
    async with trio.open_nursery() as nursery:
        for number in range(MAX_CONNECTIONS):
            if number % 2:
                ours, theirs = trio.testing.memory_stream_pair()
                await ours.send_all(b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n")
            else:
                ours, theirs = trio.testing.lockstep_stream_pair()
                nursery.start_soon(Talk(ours).ask, "/flood")
            nursery.start_soon(server.serve, theirs)
        await trio.testing.wait_all_tasks_blocked()
        ours, theirs = trio.testing.memory_stream_pair()
        nursery.start_soon(server.serve, theirs)
        talk = Talk(ours)
        await talk.ask("/nothing")
        assert (await talk.response())[0] == 404
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_connection_is_refused_if_all_others_are_in_use() -> None:
    server = HttpServer(answer)
    async with trio.open_nursery() as nursery:
        for _ in range(MAX_CONNECTIONS):
            ours, theirs = trio.testing.memory_stream_pair()
            nursery.start_soon(server.serve, theirs)
            await Talk(ours).ask("/stream")
        await trio.testing.wait_all_tasks_blocked()
        ours, theirs = trio.testing.memory_stream_pair()
        await server.serve(theirs)
        assert await ours.receive_some(1) == b""
        nursery.cancel_scope.cancel()


async def test_closing_the_port_leaves_no_socket_half_open() -> None:
    async with open_http("127.0.0.1", 0, answer) as port:
        idle = await trio.open_tcp_stream("127.0.0.1", port)
        streaming = Talk(await trio.open_tcp_stream("127.0.0.1", port))
        await streaming.ask("/stream")
        assert isinstance(await streaming.next(), h11.Response)
    with trio.fail_after(5):
        for stream in (idle, streaming.stream):
            with suppress(trio.BrokenResourceError):
                while await stream.receive_some(65_536):
                    pass
            await stream.aclose()
