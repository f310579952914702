"""A broken canary among real processes."""

import os

import pytest
import trio

from swimring import HandlerFailed
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import running

PROGRAM = """
import trio
from swimring import Request, Service

app = Service("catalog")

@app.on("price")
async def price(request: Request) -> None:
    if request.node.name == "canary":
        raise {error}
    await trio.sleep(0.5)
"""


@pytest.mark.parametrize("error", ["KeyError", "ZeroDivisionError"])
async def test_a_canary_of_one_percent_that_fails_at_once_gets_at_most_three_percent(error, tmp_path):
    (tmp_path / "catalog.py").write_text(PROGRAM.format(error=error))
    common = f"{tmp_path / 'catalog.py'}:app", "--cluster", f"canary-{os.getpid()}", "--admin", "off"
    failed = []

    async def call_ten_times(mesh):
        for _ in range(10):
            try:
                await mesh.request({"ns": "catalog", "cmd": "price"})
            except (KeyError, HandlerFailed) as failure:
                failed.append(failure)

    with trio.fail_after(HANGS):
        async with running(*common, "--name", "main", "--weight", "99", "--join", "127.0.0.1:1") as main:
            address = await main.wait_address()
            async with running(*common, "--name", "canary", "--join", address), connect(address) as mesh:
                await mesh.wait_ring("catalog", nodes=2)
                async with trio.open_nursery() as callers:
                    for _ in range(100):
                        callers.start_soon(call_ten_times, mesh)
    assert 0 < len(failed) <= 30
