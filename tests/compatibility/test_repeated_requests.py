"""A web request that one release has answered takes no second effect in the other, also with another ``given``."""

from contextlib import asynccontextmanager

import httpx
import trio

from tests.compatibility.conftest import ROOT
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, started

TILL = """
from inspect import signature
from typing import Annotated

from fastapi import FastAPI, Header

from swimring import Request, Service, asgi

app = Service("till")
sums = app.own_keys(int, durable=True)

@app.on("add", once=True)
async def add(request: Request, coins: int, user: str) -> int:
    sums.of(request).state += coins
    return sums.of(request).state

async def signed_in(x_user: Annotated[str, Header()]) -> str:
    return x_user

any_key = {"any_key": True} if "any_key" in signature(asgi.routes).parameters else {}  # 0.18 lacks it
web = FastAPI(lifespan=asgi.lifespan(app))
web.include_router(asgi.routes(add, given={"user": signed_in}, **any_key))
"""


@asynccontextmanager
async def serving(package, folder):
    """Run a node of one release, and yield a function that returns the sum, or the status of a refusal."""
    port = free_port()
    command = "run", "till:app", "--web", "till:web", "--http", str(port), "--admin", "off", "--storage", "till.sqlite"
    environ = {**environment(), "PYTHONPATH": str(package)}

    async def add(name, coins, user="ada"):
        headers = {"Idempotency-Key": name, "X-User": user}
        answer = await client.post(f"http://127.0.0.1:{port}/till/add?key=k", json={"coins": coins}, headers=headers)
        return answer.json() if answer.is_success else answer.status_code

    async with (
        started(*command, cwd=folder, environ=environ) as node,
        httpx.AsyncClient(trust_env=False, timeout=None, transport=httpx.AsyncHTTPTransport(retries=8)) as client,
    ):
        await node.wait_address()
        yield add
        node.process.terminate()
        await node.wait_ended()


async def test_a_request_stays_protected_after_a_roll_and_after_a_rollback(previous, tmp_path):
    (tmp_path / "till.py").write_text(TILL)
    with trio.fail_after(2 * HANGS):
        async with serving(previous, tmp_path) as add:
            assert await add("old", 1) == 1
        async with serving(ROOT, tmp_path) as add:
            assert [await add("old", 1), await add("old", 1, "ada, seen later")] == [1, 400]
            assert [await add("new", 10), await add("new", 20)] == [11, 400]
        async with serving(previous, tmp_path) as add:
            assert [await add("new", 10), await add("new", 10, "ada, seen later")] == [11, 400]
            assert await add("last", 0) == 11
