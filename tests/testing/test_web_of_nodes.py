"""``cluster.start(web=...)`` runs the server of ``--http``, in a simulation and on real processes."""

from __future__ import annotations

import socket
from datetime import timedelta
from typing import Annotated

import httpx
import pytest
import trio
import trio_websocket
from fastapi import Depends, FastAPI, WebSocket
from fastapi.responses import Response, StreamingResponse

from swimring import Caller, ConfigError, Request, Service, asgi
from swimring.asgi.server.stalled_clients import DOWNLOAD_WITHIN, READ_WITHIN
from swimring.testing import open_real_cluster
from swimring.testing.world.runtime.virtual_clock import skipped_seconds
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.slow

shop = Service("shop")
web = FastAPI(lifespan=asgi.lifespan(shop))


@shop.on("where", idempotent=True)
async def where(request: Request) -> str:
    return request.node.name


@web.get("/where")
async def where_later(mesh: Annotated[Caller, Depends(asgi.mesh)], after: float = 0) -> StreamingResponse:
    async def answer():
        await trio.sleep(after)
        yield await mesh.call(where, "key")

    return StreamingResponse(answer())


@web.get("/much")
async def much(kind: str) -> Response:
    return Response(bytes(10_000_000), media_type=kind)


@web.websocket("/size")
async def size(socket: WebSocket) -> None:
    await socket.accept()
    async for message in socket.iter_bytes():
        await socket.send_text(str(len(message)))


async def check_the_server(cluster):
    settings = {"http_host": "shop.example", "http_idle": timedelta(seconds=1), "websocket_max_size": 1000}
    [one] = await cluster.start(1, shop, web=web, profile="local", **settings)
    host, _, port = one.web_address.partition(":")
    async with await trio.open_tcp_stream(host, int(port)) as stream, trio.open_nursery() as reading:
        sizes = await trio_websocket.wrap_client_stream(reading, stream, host, "/size")
        await sizes.send_message(bytes(1000))
        assert await sizes.get_message() == "1000"
        await sizes.send_message(bytes(1001))
        with pytest.raises(trio_websocket.ConnectionClosed) as closed:
            await sizes.get_message()
    assert closed.value.reason.code == 1009
    url = f"http://{one.web_address}"
    async with httpx.AsyncClient(
        base_url=url, headers={"Connection": "close"}, timeout=HANGS, trust_env=False
    ) as client:
        assert (await client.get("/where", headers={"Host": "shop.example"})).text == "n1"
        assert (await client.get("/where", headers={"Host": "other.example"})).status_code == 400
        async with client.stream("GET", "/where?after=1") as running:
            await one.drain()
            assert await running.aread() == b"n1", "the node serves until its requests have ended"
        with pytest.raises(httpx.ConnectError):
            await client.get("/where")
        await one.restart()
        assert (await client.get("/where")).text == "n1"


async def test_a_simulated_server_has_its_options_leaves_first_and_keeps_its_address(cluster):
    await check_the_server(cluster)


async def test_a_real_server_has_its_options_leaves_first_and_keeps_its_address():
    with trio.fail_after(HANGS):
        async with open_real_cluster() as cluster:
            await check_the_server(cluster)


async def test_an_idle_connection_is_closed_in_virtual_time(cluster):
    await cluster.start(1, shop, web=web, http_idle=75)
    async with await trio.open_tcp_stream("n1", 8000) as stream:
        began = trio.current_time()
        assert await stream.receive_some() == b""
    assert trio.current_time() - began == pytest.approx(75, abs=0.1)


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="the server has this limit only on Linux")
@pytest.mark.parametrize(("kind", "limit"), [("text/csv", DOWNLOAD_WITHIN), ("text/event-stream", READ_WITHIN)])
async def test_a_client_that_reads_nothing_is_cut_off_as_by_the_kernel(cluster, caplog, kind, limit):
    caplog.set_level("INFO", "swimring.asgi")
    await cluster.start(1, shop, web=web)
    async with httpx.AsyncClient(trust_env=False, base_url="http://n1:8000") as client:
        async with client.stream("GET", f"/much?kind={kind}") as response:
            await trio.sleep(limit - 1)
            assert len(await response.aread()) == 10_000_000
        await client.get("/where")  # a download, whose time limit must not stay with the connection
        assert "was reset" not in caplog.text
        async with client.stream("GET", f"/much?kind={kind}") as response:
            await trio.sleep(limit + 1)
            with pytest.raises(httpx.ReadError):
                await response.aread()
    assert caplog.text.count("was reset") == 1


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="an option of Linux")
async def test_that_limit_has_no_effect_on_the_sockets_of_a_program(cluster):
    await cluster.start(1, shop)
    [listener] = await trio.open_tcp_listeners(9000)
    async with listener, await trio.open_tcp_stream("test", 9000) as stream:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1_000)
        with pytest.raises(trio.TooSlowError), trio.fail_after(3):
            await stream.send_all(bytes(10_000_000))


async def test_a_server_without_clients_lets_the_simulation_skip_time(cluster):
    [one] = await cluster.start(1, shop, web=web)
    await trio.sleep(10_000)
    assert skipped_seconds() > 9_800
    async with httpx.AsyncClient(trust_env=False) as client:
        assert (await client.get(f"http://{one.web_address}/where")).text == "n1"


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"web": "app:web"}, "the ASGI program itself"),
        ({"http_idle": 5}, "needs a program to serve"),
        ({"web": web, "websocket_timeout": -1}, "websocket-timeout"),
        ({"web": web, "websocket_compression": "on"}, "per-socket, shared or off"),
        ({"web": web, "websocket_max_size": "4MiB"}, "a number of bytes"),
    ],
)
async def test_a_wrong_setting_is_refused_before_a_node_starts(cluster, settings, text):
    with pytest.raises(ConfigError, match=text):
        await cluster.start(1, shop, **settings)
    assert not cluster.nodes


async def test_a_node_without_a_program_has_no_address(cluster):
    [one] = await cluster.start(1, shop)
    with pytest.raises(ConfigError, match="has no web server"):
        _ = one.web_address
