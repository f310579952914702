"""Routes and the cursors of searches work on both releases while a cluster is rolled, and rolled back."""

import itertools
from contextlib import AsyncExitStack

import httpx
import pytest
import trio

from tests.compatibility.conftest import ROOT
from tests.compatibility.test_rolling_upgrade import start
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port

TABS = """
from dataclasses import dataclass
from inspect import signature

from fastapi import FastAPI

from swimring import Request, Service, asgi

@dataclass
class Tab:
    bar: str = "north"
    drinks: int = 0

app, api = Service("tabs"), Service("tabs", contract=True)
tabs = app.own_keys(Tab, durable=True, find_by=["bar"])

async def add(request: Request) -> int:
    tabs.of(request).state.drinks += 1
    return tabs.of(request).state.drinks

@app.on("page", idempotent=True)
async def page(request: Request, after: str | None = None) -> tuple[list[str], str | None]:
    found = await request.node.find(tabs, {"bar": "north"}, limit=3, after=after)
    return [*found.states], found.after

async def checked(key: str) -> str:
    return key

any_key = {"any_key": True} if "any_key" in signature(asgi.routes).parameters else {}  # 0.18 lacks it
web = FastAPI()
web.include_router(asgi.route("POST /own/{key}", app.on("add", once=True)(add), given={"key": checked}))
web.include_router(asgi.route("POST /contract/{key}", api.on("add", once=True)(add), **any_key))
web.include_router(asgi.routes(page, **any_key))
"""


@pytest.mark.slow
async def test_no_request_fails_in_a_roll_and_its_rollback(previous, tmp_path):
    async def post(server, path, **fields):
        return (await http.post(f"http://{server}{path}", json=fields)).raise_for_status().json()

    async def add_to_all(server):
        for route, key in itertools.product(["own", "contract"], drinks):
            drinks[key] += 1
            assert await post(server, f"/{route}/{key}") == drinks[key]

    async def go_on_adding(server, until):
        while not until.is_set():
            await add_to_all(server)

    async def serve(version, name, seed):
        server = f"127.0.0.1:{free_port()}"
        options = "--http", server, "--web", f"{program}:web", "--admin", "off"
        node = await start(stack, version, name, seed, program=program, storage=tmp_path / "db", options=options)
        await node.wait_said("answers HTTP")
        return node, server

    (program := tmp_path / "tabs.py").write_text(TABS)
    drinks = dict.fromkeys("abcdef", 0)
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(4 * HANGS))
        closing = {"Connection": "close"}  # a node that leaves waits 5 s for an idle connection
        http = await stack.enter_async_context(httpx.AsyncClient(trust_env=False, timeout=HANGS, headers=closing))
        leaving, its_server = await serve(previous, "old", "127.0.0.1:1")
        for version, name in (ROOT, "new"), (previous, "back"):
            await add_to_all(its_server)
            node, server = await serve(version, name, await leaving.wait_address())
            for first, second in itertools.permutations([its_server, server]):
                await add_to_all(first)
                keys, after = await post(first, "/tabs/page")
                assert keys + (await post(second, "/tabs/page", after=after))[0] == [*drinks]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(go_on_adding, server, has_left := trio.Event())
                leaving.process.terminate()
                assert await leaving.wait_ended() == 0
                has_left.set()
            leaving, its_server = node, server
        await add_to_all(its_server)
