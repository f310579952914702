"""A second node under the name of a node of the previous release."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import trio

from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import started

if TYPE_CHECKING:
    from pathlib import Path


async def test_a_second_node_of_today_stops_and_the_released_one_goes_on(previous: Path) -> None:
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        first = await start(stack, previous, "one", "127.0.0.1:1")
        living = await start(stack, previous, "two", await first.wait_address())
        second = await stack.enter_async_context(
            started(
                "run", str(ROOT / "tests/support/releases/memory_counter.py:app"), "--name", "two",
                "--cluster", "rolled",
                "--listen", "127.0.0.1:0", "--join", await first.wait_address(), "--admin", "off",
            )
        )  # fmt: skip
        assert await second.wait_ended() == 1
        assert f"the name two is taken by a living node at {await living.wait_address()}" in second.said
        mesh = await stack.enter_async_context(connect(await first.wait_address(), cluster="rolled"))
        await mesh.wait_ring("counter", nodes=2)
        assert living.process.returncode is None
