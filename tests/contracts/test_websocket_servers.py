"""The same WebSocket routes under `--http` and under uvicorn, on loopback.

Each `differs` stands for a row of the table in docs/reference/websockets.md, and names it.
"""

import socket
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import uvicorn
from wsproto.events import Message, Ping, Pong

from swimring.asgi.server import web_server
from swimring.net import SystemHost
from swimring.rpc import TRIO
from tests.support.web.websocket_client import Refused, upgrade
from tests.support.web.websocket_routes import LARGE, seen, web

pytestmark = pytest.mark.slow
REFERENCE = Path(__file__).parents[2] / "docs/reference/websockets.md"


class Server:
    def __init__(self, name, nursery, clients):
        self._name, self._nursery, self._clients = name, nursery, clients
        self.leaves, self.has_left = trio.Event(), trio.Event()
        self.max_size = self.timeout = self._address = None

    def differs(self, row, *, http, uvicorn):
        assert f"\n| {row} |" in REFERENCE.read_text().partition("## Differences from uvicorn")[2]
        return http if self._name == "http" else uvicorn

    async def open(self, path, **offers):
        """Return a WebSocket. The first one starts the server."""
        if self._address is None:
            bound = socket.create_server(("127.0.0.1", 0))
            self._address = bound.getsockname()
            self._nursery.start_soon(self._run, bound)
        stream = self._clients.push_async_exit(await trio.open_tcp_stream(*self._address))
        return await upgrade(stream, path, **offers)

    async def _run(self, bound):
        with bound:
            await (self._run_http if self._name == "http" else self._run_uvicorn)(bound)
        self.has_left.set()

    async def _run_http(self, bound):
        options = web_server.WebOptions(**given(websocket_max_size=self.max_size, websocket_timeout=self.timeout))
        async with web_server.open_web_server(web, bound, SimpleNamespace(host=SystemHost(), event_loop=TRIO), options):
            await self.leaves.wait()

    async def _run_uvicorn(self, bound):
        options = given(ws_max_size=self.max_size, ws_ping_interval=self.timeout, ws_ping_timeout=self.timeout)
        config = uvicorn.Config(web, loop="asyncio", log_config=None, timeout_graceful_shutdown=1, **options)
        server = uvicorn.Server(config)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, partial(server.run, [bound]))
            try:
                await self.leaves.wait()
            finally:
                server.should_exit = True


def given(**options):
    return {name: value for name, value in options.items() if value is not None}


@pytest.fixture(params=["http", "uvicorn"])
async def server(request, nursery, monkeypatch):
    monkeypatch.setattr(web_server, "STREAMS_END_WITHIN", 0)
    seen.clear()
    async with AsyncExitStack() as clients:
        yield Server(request.param, nursery, clients)


async def reported(subject):
    """Wait for the next report of a route, which may run in another thread."""
    with trio.fail_after(30):
        while not seen[subject]:  # noqa: ASYNC110 - the routes know no event loop
            await trio.sleep(0.01)
    return seen[subject].pop(0)


async def test_messages_fragments_and_pings_pass(server):
    for compress in (False, True):
        client = await server.open("/echo?subprotocol=b", compress=compress, subprotocols=["a", "b"])
        assert client.subprotocol == "b"
        for message in ("", b"", "grüße", bytes(range(256)) * 1000):
            assert await client.ask(message) == message
        await client.send(Message("one ", message_finished=False), Ping(b"between"), "message")
        assert [await client.receive(), await client.receive()] == [Pong(b"between"), "one message"]


async def test_a_broadcast_reaches_all_members(server):
    members = []
    for _ in range(3):
        members.append(await server.open("/chat"))
        await members[-1].send("hello")
        assert [await member.receive() for member in members] == ["hello"] * len(members)


async def test_a_handshake_can_be_refused(server):
    for status in (401, 403, 500):
        with pytest.raises(Refused, match=str(status)):
            await server.open(f"/refuse/{status}")


async def test_each_side_gets_the_code_and_the_reason_of_the_other(server):
    for code in (1000, 4000):
        assert await (await server.open("/echo")).close(code, "bye") == code
        assert (await reported("codes"), await reported("reasons")) == (code, "bye")
        client = await server.open(f"/end/{code}?reason=bye")
        assert (await client.wait_closed(), client.reason) == (code, "bye")


async def test_a_malformed_frame_closes_with_1002(server):
    client = await server.open("/echo")
    await client.write(b"\x83\x80\0\0\0\0")
    assert (await client.wait_closed(), await reported("codes")) == (1002, 1002)


async def test_a_message_above_the_limit_closes_with_1009(server):
    server.max_size = 1000
    for compress in (False, True):
        client = await server.open("/store", compress=compress)
        assert [await client.ask(bytes(1000)), await client.ask(bytes(1001))] == ["stored", 1009]
        assert await reported("codes") == 1009


async def test_a_scope_ends_a_send_to_a_stalled_client_and_leaves_no_half_frame(server):
    client = await server.open("/impatient?within=0.3")
    count = await reported("gave up")
    expected = [*(bytes([number]) * LARGE for number in range(count)), str(count), 1000]
    assert [await client.receive() for _ in expected] == expected


async def test_a_leaving_server_closes_with_1012(server):
    client = await server.open("/store")
    server.leaves.set()
    assert (await client.wait_closed(), await reported("codes")) == (1012, 1012)
    await server.has_left.wait()


async def test_with_a_timeout_a_route_that_only_sends_ends(server):
    server.timeout = 0.2
    await (await server.open("/feed/a?pause=0.01")).close()
    assert await reported("feeds") == "raised"


# ------------------------------------------------------------------------------------------------------ differences


async def test_a_job_goes_on_without_its_client_only_under_http(server):
    steps = server.differs("a send after the client has left", http=20, uvicorn=10**6)
    await (await server.open(f"/feed/a?pause=0.01&steps={steps}")).close()
    assert await reported("feeds") == ("finished" if steps == 20 else "raised")


async def test_with_a_timeout_a_silent_client_is_closed(server):
    server.timeout = 0.2
    client = await server.open("/echo")
    assert await reported("codes") == server.differs("a client that answers no ping", http=1011, uvicorn=1005)
    assert await client.wait_closed() == 1011


async def test_the_default_limit_is_lower_under_http(server):
    client = await server.open("/store")
    assert await client.ask(bytes(1_100_000)) == server.differs("the largest message", http=1009, uvicorn="stored")


async def test_the_limit_counts_characters_only_under_http(server):
    server.max_size, text = 1000, "語" * 1000
    assert await (await server.open("/echo")).ask(text) == server.differs("the size of a text", http=text, uvicorn=1009)


async def test_a_ping_overtakes_unread_messages_only_under_http(server):
    client = await server.open("/feed/a?pause=0.01&steps=10000")
    await client.send(bytes(1000))
    assert await (await server.open("/echo")).ask("the server has read") == "the server has read"
    await client.send(Ping())
    is_answered = Pong() in [await client.receive() for _ in range(60)]
    assert is_answered == server.differs("pings behind unread messages", http=True, uvicorn=False)


async def test_a_broken_connection_has_a_code_of_the_server(server):
    await (await server.open("/echo")).stream.aclose()
    assert await reported("codes") == server.differs("a broken connection", http=1006, uvicorn=1005)


async def test_a_route_that_does_not_close_is_no_normal_end(server):
    expected = server.differs("a route that ends without closing", http=1011, uvicorn=1006)
    assert [await (await server.open(f"/end/{how}")).wait_closed() for how in ("return", "raise")] == [expected] * 2


async def test_a_long_reason_is_cut_only_under_http(server):
    client = await server.open(f"/end/4000?reason={'x' * 200}")
    assert await client.wait_closed() == server.differs("a reason above 123 bytes", http=4000, uvicorn=1006)
