"""A program of its own that runs a node, and how it ends."""

from __future__ import annotations

import signal
import sys

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.processes import started

pytestmark = pytest.mark.quick

PROGRAM = """
import trio, trio.testing
from swimring import Service, open_node

async def say_started():
    await trio.testing.wait_all_tasks_blocked()
    print("started", flush=True)

async def main():
    async with open_node(Service("s"), listen="127.0.0.1:0", join=[]) as node, trio.open_nursery() as nursery:
        nursery.start_soon(say_started)
        await node.wait_stop_asked()
        print("ends", flush=True)
    print("left", flush=True)

trio.run(main)
"""


async def test_a_program_leaves_in_good_order_after_sigterm() -> None:
    with trio.fail_after(HANGS):
        async with started(command=(sys.executable, "-c", PROGRAM)) as process:
            await process.wait_said("started")
            process.signal(signal.SIGTERM)
            assert await process.wait_ended() == 0
            assert "ends\nleft" in process.said
