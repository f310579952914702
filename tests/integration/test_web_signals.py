"""SIGTERM to a process with a node of `swimring.asgi`, where the web server does not end by itself."""

from __future__ import annotations

import signal
import sys

import httpx
import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import started

PROGRAM = """
import logging, sys, trio
from swimring import Service, asgi
from swimring.asgi import node

async def main():
    lifespan = asgi.lifespan(Service("s"), listen="127.0.0.1:0", join=["127.0.0.1:1"], expect=int(sys.argv[1]))
    async with lifespan(None):
        print("started", flush=True)
        await trio.sleep_forever()

logging.basicConfig(level="INFO")
node.PATIENCE = 0.1
trio.run(main)
"""


@pytest.mark.parametrize(
    ("expect", "before", "after"),
    [("2", "waits for a cluster of 2 members", ""), ("1", "started", "leaves, although the web server has not ended")],
    ids=["while the node starts", "under a server that it cannot end"],
)
async def test_sigterm_ends_the_process_with_status_0(expect: str, before: str, after: str) -> None:
    with trio.fail_after(HANGS):
        async with started(expect, command=(sys.executable, "-c", PROGRAM)) as process:
            await process.wait_said(before)
            process.signal(signal.SIGTERM)
            assert await process.wait_ended() == 0
            assert after in process.said
            assert "Traceback" not in process.said


WITH_PROBES = """
import sys, trio
from swimring import Service, asgi

async def main():
    lifespan = asgi.lifespan(Service("s"), listen="127.0.0.1:0", join=["127.0.0.1:1"], admin=sys.argv[1])
    async with lifespan(None):
        print("started", flush=True)
        await trio.sleep_forever()  # as a server that waits for a long request

trio.run(main)
"""


async def test_the_node_is_not_ready_from_sigterm_on() -> None:
    admin = f"127.0.0.1:{free_port()}"
    with trio.fail_after(HANGS):
        async with (
            started(admin, command=(sys.executable, "-c", WITH_PROBES)) as process,
            httpx.AsyncClient(trust_env=False, timeout=None) as client,
        ):
            await process.wait_said("started")
            answer = await client.get(f"http://{admin}/readyz")
            assert answer.status_code == 200
            process.signal(signal.SIGTERM)
            for _ in range(3):  # the signal and a request can arrive in the same iteration of the node's loop
                answer = await client.get(f"http://{admin}/readyz")
            assert (answer.status_code, answer.json()) == (503, {"stage": "leaving"})
