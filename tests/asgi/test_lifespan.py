"""A node in each process of a web program, and a client for the same routes."""

from __future__ import annotations

import asyncio
import json
import signal
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import pytest
import trio
import trio.testing
from fastapi import Depends, FastAPI
from hypercorn.config import Config
from hypercorn.trio import serve
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

from swimring import asgi
from swimring.client import Mesh
from swimring.errors import ConfigError
from swimring.node import Node, open_node
from swimring.service import NodeView, Service, TypedCaller
from tests.support.simulation.simulated_nodes import Shop, simulated
from tests.support.suite.hanging import HANGS
from tests.support.system.trio_thread import open_in_thread
from tests.support.web.asgi_program import ProgramFailed, RunningProgram, running_program

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

    from swimring.testing import SimulatedNetwork


SHOP = Shop()


def web_program(lifespan: Any) -> FastAPI:
    web = FastAPI(lifespan=lifespan)

    @web.get("/where/{key}")
    async def where(key: str, mesh: Annotated[TypedCaller, Depends(asgi.mesh)]) -> str:
        return await mesh.call(SHOP.where, key)

    return web


def node_program(network: SimulatedNetwork, host: str = "a", **settings: Any) -> FastAPI:
    lifespan = asgi.lifespan(SHOP.service, network=network.at(host), host=network.host(host), **settings)
    return web_program(lifespan)


async def answer(program: RunningProgram, path: str = "/where/k1") -> Any:
    status, body = await program.request("GET", path)
    assert status == 200, body
    return json.loads(body)


def node_of(program: FastAPI) -> Node:
    node = program.state.swimring
    assert isinstance(node, Node)
    return node


@simulated
async def test_a_route_calls_the_cluster_through_the_node_of_its_process(network: SimulatedNetwork) -> None:
    program = node_program(network, name="web")
    async with running_program(program) as running:
        assert await answer(running) == "web"
        node = node_of(program)
    assert "left" in repr(node)


@simulated
async def test_a_program_of_starlette_finds_the_node_also_where_it_is_mounted(network: SimulatedNetwork) -> None:
    async def name(request: Request) -> JSONResponse:
        node = await asgi.mesh(request)
        return JSONResponse({"name": node.name, "same": node is request.state.swimring})

    inner = Starlette(routes=[Route("/name", name)])
    lifespan = asgi.lifespan(SHOP.service, name="web", network=network.at("a"), host=network.host("a"))
    async with running_program(Starlette(routes=[Mount("/inner", inner)], lifespan=lifespan)) as running:
        assert await answer(running, "/inner/name") == {"name": "web", "same": True}


@simulated
async def test_a_program_that_ignores_what_its_lifespan_yields_finds_the_node_as_well(
    network: SimulatedNetwork,
) -> None:
    lifespan = asgi.lifespan(SHOP.service, name="web", network=network.at("a"), host=network.host("a"))

    @asynccontextmanager
    async def as_in_litestar(program: object) -> AsyncIterator[None]:
        async with lifespan(program):
            yield

    async with running_program(web_program(as_in_litestar)) as running:
        assert await answer(running) == "web"


@simulated
async def test_resources_are_open_while_the_program_runs(network: SimulatedNetwork) -> None:
    service, seen = Service("stocked"), list[str]()

    @service.resource
    @asynccontextmanager
    async def stock(node: NodeView) -> AsyncIterator[str]:
        raise AssertionError("the settings of the lifespan replace this one")
        yield

    @asynccontextmanager
    async def fake(node: NodeView) -> AsyncIterator[str]:
        seen.append("open")
        yield f"stock of {node.name}"
        seen.append("closed")

    lifespan = asgi.lifespan(
        service, name="web", resources=[stock.opened_by(fake)], network=network.at("a"), host=network.host("a")
    )
    program = web_program(lifespan)
    async with running_program(program):
        assert stock.of(node_of(program)) == "stock of web"
        assert seen == ["open"]
    assert seen == ["open", "closed"]


@simulated
async def test_workers_share_their_settings_and_number_what_belongs_to_one(network: SimulatedNetwork) -> None:
    programs = [node_program(network, workers=3, name="web", listen="127.0.0.1:9000") for _ in range(4)]
    async with running_program(programs[0]), running_program(programs[1]) as leaving, running_program(programs[2]):
        nodes = [node_of(program) for program in programs[:3]]
        assert [(node.name, str(node.me.address)) for node in nodes] == [
            ("web-1", "127.0.0.1:9000"), ("web-2", "127.0.0.1:9001"), ("web-3", "127.0.0.1:9002"),
        ]  # fmt: skip
        with trio.fail_after(5):
            await nodes[0].wait_ring(nodes=3)
        with pytest.raises(ProgramFailed, match=r"workers: found 3; taken: 127.0.0.1:9000 to 9002. .* \(-w\)"):
            async with running_program(programs[3]):
                raise AssertionError("this never runs")
        assert await answer(leaving) in {"web-1", "web-2", "web-3"}


@simulated
async def test_a_new_worker_takes_the_place_of_the_one_that_ended(network: SimulatedNetwork) -> None:
    programs = [node_program(network, workers=2, name="web", listen="127.0.0.1:9000") for _ in range(3)]
    async with running_program(programs[0]):
        async with running_program(programs[1]):
            pass
        async with running_program(programs[2]):
            assert node_of(programs[2]).name == "web-2"


@simulated
async def test_a_port_that_a_service_needs_is_no_reason_to_try_the_next_worker(network: SimulatedNetwork) -> None:
    # The simulated network has no Unix sockets, which is an OSError, too.
    with pytest.raises(ProgramFailed, match="no Unix sockets on this network: /run/web-1"):
        async with running_program(node_program(network, workers=3, listen="127.0.0.1:9000", unix_socket="/run/web")):
            raise AssertionError("this never runs")


@simulated
async def test_wrong_settings_of_workers_are_named(network: SimulatedNetwork) -> None:
    with pytest.raises(ProgramFailed, match="join: found 'a:1'; give a list of addresses"):
        async with running_program(node_program(network, workers=3, join="a:1")):
            raise AssertionError("this never runs")
    with pytest.raises(
        ProgramFailed, match=r"listen: found '127\.0\.0\.1:0'; several workers need the port of the first"
    ):
        async with running_program(node_program(network, workers=3, listen="127.0.0.1:0")):
            raise AssertionError("this never runs")
    with pytest.raises(ConfigError, match="workers: found 0; from 1 to 64"):
        asgi.lifespan(workers=0)


@simulated
async def test_the_lifespan_fails_with_the_reason_if_the_node_stops_by_itself(network: SimulatedNetwork) -> None:
    program = node_program(network, name="web")
    with pytest.raises(ProgramFailed, match="Evicted: "):
        async with (
            open_node(SHOP.service, name="other", network=network.at("a"), host=network.host("a")) as other,
            running_program(program),
        ):
            await other.wait_ring(nodes=2)
            await other.evict("web")
            await trio.sleep(60)


def test_a_server_without_trio_gets_an_error_that_names_both_ways_out() -> None:
    async def main() -> None:
        async with running_program(web_program(asgi.lifespan(SHOP.service))):
            raise AssertionError("this never runs")

    with pytest.raises(ProgramFailed, match=r"`hypercorn -k trio MODULE:PROGRAM`.*asgi\.client_lifespan"):
        asyncio.run(main())


async def test_a_route_without_a_lifespan_gets_an_error_that_names_what_is_missing() -> None:
    with pytest.raises(ConfigError, match=r"lifespan: not set; .*asgi\.lifespan or asgi\.client_lifespan"):
        await RunningProgram(web_program(None), {}).request("GET", "/where/k1")


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio", "trio"])
async def test_the_same_route_calls_the_cluster_through_a_client(anyio_backend: str) -> None:
    with open_in_thread(
        lambda: open_node(SHOP.service, name="far", listen="127.0.0.1:0", join=["127.0.0.1:1"])
    ) as node:
        program = web_program(asgi.client_lifespan(node.me.address))
        async with running_program(program) as running:
            assert await answer(running) == "far"
            assert isinstance(program.state.swimring, Mesh)


@pytest.fixture
def _no_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a node that would end this process fail its test instead."""

    def refuse(status: int) -> None:
        raise AssertionError("the node ended the process")

    monkeypatch.setattr("os._exit", refuse)


def quiet_config() -> Config:
    config = Config()
    config.bind, config.accesslog, config.errorlog = ["127.0.0.1:0"], None, None
    return config


def lone_program() -> FastAPI:
    return web_program(asgi.lifespan(SHOP.service, listen="127.0.0.1:0", join=["127.0.0.1:1"], name="web"))


@pytest.mark.usefixtures("_no_exit")
async def test_sigterm_ends_hypercorn_and_then_the_node_leaves() -> None:
    """hypercorn runs in this process, as it does in a worker."""
    program = lone_program()
    async with trio.open_nursery() as nursery:
        with trio.fail_after(HANGS):
            await nursery.start(serve, program, quiet_config())
            node = node_of(program)
            signal.raise_signal(signal.SIGTERM)
    assert "left" in repr(node)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


@pytest.mark.usefixtures("_no_exit")
async def test_sigterm_cuts_no_request_that_a_server_finishes_before_it_ends() -> None:
    """When the first worker has ended, the parent process sends SIGTERM to those that still have requests."""
    program, asked, finish, stop = lone_program(), trio.Event(), trio.Event(), trio.Event()

    @program.get("/slow")
    async def slow() -> str:
        asked.set()
        await finish.wait()
        return "finished"

    async with trio.open_nursery() as nursery:
        with trio.fail_after(HANGS):
            serving = partial(serve, program, quiet_config(), shutdown_trigger=stop.wait)
            (url,) = await nursery.start(serving)
            async with await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2])) as stream:
                await stream.send_all(b"GET /slow HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")
                await asked.wait()
                stop.set()
                await trio.testing.wait_all_tasks_blocked(0.01)
                signal.raise_signal(signal.SIGTERM)
                await trio.testing.wait_all_tasks_blocked(0.01)
                assert node_of(program).ready
                finish.set()
                assert b"".join([chunk async for chunk in stream]).endswith(b'"finished"')


@pytest.mark.parametrize("has_node", [True, False], ids=["node", "client"])
@pytest.mark.parametrize("ends", [True, False], ids=["request ends", "request hangs"])
async def test_a_stopping_hypercorn_keeps_the_lifespan_until_its_requests_end_or_are_cancelled(
    has_node: bool, ends: bool
) -> None:
    config, stop, finish = quiet_config(), trio.Event(), trio.Event()
    config.graceful_timeout = HANGS if ends else 0.05
    async with open_node(SHOP.service, name="far", listen="127.0.0.1:0", join=["127.0.0.1:1"]) as far:
        program = lone_program() if has_node else web_program(asgi.client_lifespan(far.me.address))

        @program.get("/slow")
        async def slow(mesh: Annotated[TypedCaller, Depends(asgi.mesh)]) -> str:
            stop.set()
            await finish.wait()
            return await mesh.call(SHOP.where, "k1")

        with trio.fail_after(HANGS):
            async with trio.open_nursery() as nursery:
                (url,) = await nursery.start(partial(serve, program, config, shutdown_trigger=stop.wait))
                async with await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2])) as stream:
                    await stream.send_all(b"GET /slow HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")
                    await stop.wait()
                    if ends:
                        await trio.testing.wait_all_tasks_blocked(0.01)
                        finish.set()
                    received = b"".join([chunk async for chunk in stream])
    assert received.endswith(b'"web"' if has_node else b'"far"') == ends
    assert not has_node or "left" in repr(node_of(program))


async def test_a_request_that_outlasts_its_cancellation_does_not_keep_the_node_from_leaving() -> None:
    config, stop, program = quiet_config(), trio.Event(), lone_program()
    config.graceful_timeout = 0.05
    config.shutdown_timeout = 2 * HANGS

    @program.get("/stuck")
    async def stuck() -> None:
        node = node_of(program)
        stop.set()
        with trio.fail_after(HANGS, shield=True):
            await node.wait_draining()

    async with trio.open_nursery() as nursery:
        (url,) = await nursery.start(partial(serve, program, config, shutdown_trigger=stop.wait))
        async with await trio.open_tcp_stream("127.0.0.1", int(url.rpartition(":")[2])) as stream:
            await stream.send_all(b"GET /stuck HTTP/1.1\r\nHost: test\r\n\r\n")
            await stop.wait()
            with trio.fail_after(HANGS / 2):
                await node_of(program).wait_draining()
