"""The column "stalls its process" of the table of mistakes, for calls. Only real processes report a stall."""

from contextlib import AsyncExitStack, suppress

import pytest
import trio

from swimring import CallError
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_first
from tests.support.system.processes import started

PROGRAM = """
import time
from pathlib import Path

from swimring import Request, Service

def pass_through(place, key):
    while key == place and not Path("recovered").exists():
        time.sleep(0.1)
    return 0

app = Service("shop")
counts = app.own_keys(int, initial=lambda key: pass_through("initial", key), replicas=0)

@app.middleware
async def log_in(request, call_next):
    pass_through("middleware", request.key)
    return await call_next(request)

@app.on("get", idempotent=True)
async def get(request: Request) -> str:
    pass_through("handler", request.key)
    return request.node.name

@app.on("compute", idempotent=True)
async def compute(request: Request) -> str:
    time.sleep(4)
    return "done"
"""


@pytest.mark.parametrize("place", all_but_first(pytest.mark.release, ["handler", "middleware", "initial"]))
async def test_a_repeated_call_that_blocks_spares_two_of_four_processes(tmp_path, place):
    (tmp_path / "shop.py").write_text(PROGRAM)
    options = "run", "shop:app", "--listen", "127.0.0.1:0", "--admin", "off"
    nodes = {}

    def get(key):
        return mesh.request({"ns": "shop", "cmd": "get", "key": key}, idempotent=True)

    async def wait_refusal(node):
        await node.wait_said("shop:get is refused while it blocks 2 nodes")
        nursery.cancel_scope.cancel()

    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            seed = "127.0.0.1:1"
            for name in "abcd":
                process = started(*options, "--name", name, "--join", seed, cwd=tmp_path)
                nodes[name] = await stack.enter_async_context(process)
                seed = await nodes[name].wait_address()
            stack.callback((tmp_path / "recovered").touch)
            mesh = await stack.enter_async_context(connect(seed))
            if place == "handler":  # a stall that ends fails no call
                assert await mesh.request({"ns": "shop", "cmd": "compute", "key": "k"}, idempotent=True) == "done"
            async with trio.open_nursery() as nursery:
                for node in nodes.values():
                    nursery.start_soon(wait_refusal, node)
                while True:  # as a browser does: no single call lasts long enough to see two nodes block
                    with trio.move_on_after(1):
                        with suppress(CallError):
                            await get(place)
                        await trio.sleep_forever()
            spared = {name for name, node in nodes.items() if "in pass_through" not in node.said}
            assert len(spared) == 2
            assert {await get(f"k{number}") for number in range(30)} == spared
            (tmp_path / "recovered").touch()
            assert await get(place) in nodes
