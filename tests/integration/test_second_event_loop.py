"""A client refuses a call from another event loop than its own, where that call would hang."""

from functools import partial

import anyio
import pytest
import trio

from swimring import ConfigError, Request, Service, open_node
from swimring.client import connect

app = Service("loops")


@app.on("greet")
async def greet(request: Request) -> str:
    return "hello"


async def open_call(mesh):
    async with mesh.open(greet) as call:
        await call.result()


async def use_from_other_loops(address):
    async with connect(address) as mesh:
        for other in "asyncio", "trio":
            for use in (
                partial(mesh.call, greet),
                partial(mesh.cast, {"ns": "loops", "cmd": "greet"}),
                partial(open_call, mesh),
            ):
                with pytest.raises(ConfigError, match="connect_blocking"):
                    await anyio.to_thread.run_sync(partial(anyio.run, use, backend=other))
        async with await anyio.to_thread.run_sync(mesh.open, greet) as prepared:
            assert await prepared.result() == "hello"


@pytest.mark.parametrize("own", ["asyncio", "trio"])
async def test_the_error_names_the_remedy_and_the_client_goes_on(own):
    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
        await trio.to_thread.run_sync(partial(anyio.run, use_from_other_loops, str(node.me.address), backend=own))
