"""Servers that people use run unmodified on simulated hosts, also the web program of a node."""

from __future__ import annotations

import signal
from typing import Annotated

import anyio
import httpx
import hypercorn.trio
import pytest
import trio
from fastapi import Depends, FastAPI, Request

import swimring
from swimring import Service, asgi

pytestmark = pytest.mark.slow

shop = Service("shop")


@shop.on("where", idempotent=True)
async def where(request: swimring.Request, caller: str) -> str:
    return f"{caller} at {request.node.name}"


def client_address(request: Request) -> str:
    return request.client.host


def program(lifespan=None):
    web = FastAPI(lifespan=lifespan)
    web.include_router(asgi.routes(shop, given={"caller": client_address}))

    @web.get("/door")
    def door(node: Annotated[object, Depends(asgi.mesh)]) -> str:
        return node.name

    return web


async def serve(web, *, task_status=trio.TASK_STATUS_IGNORED):
    config = hypercorn.Config.from_mapping(bind="0.0.0.0:80", errorlog=None)
    await hypercorn.trio.serve(web, config, task_status=task_status)


async def test_each_node_serves_one_program_whose_lifespan_uses_that_node(cluster):
    web = program(asgi.lifespan(shop, config=True))
    one, two = await cluster.start(2, shop, beside=lambda _: serve(web))
    await cluster.settled()
    async with httpx.AsyncClient(trust_env=False) as client:
        assert [(await client.get(f"http://{name}/door")).json() for name in ("n1", "n2")] == ["n1", "n2"]
        one.crash()
        await one.restart()
        await two.drain()
        await cluster.settled()
        [(*_, (address, _))] = await trio.socket.getaddrinfo("test", 0, type=trio.socket.SOCK_STREAM)
        assert (await client.post("http://n1/shop/where?key=k", json={})).json() == f"{address} at n1"


@pytest.mark.slow
async def test_programs_open_nodes_of_their_own_by_the_lifespan(cluster):
    async def run(host):
        lifespan = asgi.lifespan(shop, listen="0.0.0.0:7979", advertise=host, join=["a", "b"], insecure=True)
        return await cluster.run(host, serve, program(lifespan))

    before = signal.getsignal(signal.SIGTERM)
    first, _ = await run("a"), await run("b")
    assert signal.getsignal(signal.SIGTERM) is before
    async with httpx.AsyncClient(trust_env=False) as client:

        async def owners(host):
            urls = [f"http://{host}/shop/where?key={key}" for key in range(12)]
            return [(await client.post(url, json={})).json().rpartition(" at ")[2] for url in urls]

        await trio.sleep(30)
        assert await owners("a") == await owners("b")
        assert len(set(await owners("a"))) == 2
        first.crash()
        await trio.sleep(30)
        assert len(set(await owners("b"))) == 1
        await first.restart()
        await trio.sleep(30)
        assert len(set(await owners("a"))) == 2


async def test_a_program_with_a_client_lifespan_runs_on_a_host_of_its_own(cluster):
    await cluster.start(1, shop)
    await cluster.run("web", serve, program(asgi.client_lifespan("n1:7979", cluster=cluster.name)))
    async with httpx.AsyncClient(trust_env=False) as client:
        assert (await client.post("http://web/shop/where?key=k", json={})).json().endswith(" at n1")


async def test_generated_routes_take_a_node_from_the_state_of_the_program(cluster):
    [one], web = await cluster.start(1, shop), program()
    web.state.swimring = one.node
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web)) as client:
        assert (await client.post("http://web/shop/where?key=k", json={})).json() == "127.0.0.1 at n1"


async def test_a_server_on_anyio_meets_faults(cluster):
    async def greet(stream):
        async with stream:
            await stream.send(str(stream.extra(anyio.abc.SocketAttribute.local_port)).encode())

    async def server(*, task_status):
        listener = await anyio.create_tcp_listener(local_port=8000)
        task_status.started()
        await listener.serve(greet)

    async def visit():
        with trio.move_on_after(2):
            async with await anyio.connect_tcp("broker", 8000) as stream:
                return b"".join([data async for data in stream])

    broker = await cluster.run("broker", server)
    with cluster.isolate(broker):
        assert await visit() is None
    broker.crash()
    await broker.restart()
    assert await visit() == b"8000"
