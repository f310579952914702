"""Nodes of the previous release and of today serve all recipes, while a cluster is rolled forth and back."""

from __future__ import annotations

import logging
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

import trio

from swimring import open_node
from tests.compatibility import recipe_load
from tests.compatibility.conftest import ROOT
from tests.support.system.processes import Running, environment

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    import pytest


@asynccontextmanager
async def loaded_node(version: Path, name: str, seed: str) -> AsyncIterator[Running]:
    """Run `recipe_load` with the code in ``version``, and wait until it has called every recipe."""
    run = partial(
        trio.run_process,
        [sys.executable, "-P", recipe_load.__file__, name, seed],
        env={**environment(), "PYTHONPATH": str(version)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    async with trio.open_nursery() as nursery:
        node = Running(await nursery.start(run))
        nursery.start_soon(node.listen)
        try:
            await node.wait_said("has used all recipes")
            yield node
        finally:
            node.process.kill()
            output = node.said + node.unfinished.decode(errors="replace")
            sys.stderr.write(f"The output of {name}:\n{output}\n")  # pytest shows it if the test fails


async def test_no_call_of_a_recipe_fails_and_no_state_is_lost_while_a_cluster_is_rolled(
    previous: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "swimring")  # a failure then shows who had joined, left or become a suspect
    async with AsyncExitStack() as stack:
        caller = await stack.enter_async_context(open_node(name="caller", cluster="rolled", listen="127.0.0.1:0"))

        async def start(owner: AsyncExitStack, version: Path, name: str) -> Running:
            return await owner.enter_async_context(loaded_node(version, name, str(caller.me.address)))

        async def stop(node: Running) -> None:
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0, node.said
            assert "lost what" not in node.said
            assert "not handed over" not in node.said

        nodes = [await start(stack, previous, f"old{number}") for number in range(2)]
        await caller.wait_ring("counts", nodes=2)
        await caller.set_for_all("queue_for/counts", 30)
        load, ticks = recipe_load.Load(caller, pause=0.4), 0
        async with trio.open_nursery() as nursery, AsyncExitStack() as later:
            nursery.start_soon(load.run)
            for version, name in ((ROOT, "new0"), (ROOT, "new1"), (previous, "back0"), (previous, "back1")):
                nodes.append(await start(later, version, name))
                assert "queue_for/counts: set to 30" in nodes[-1].said
                await stop(nodes.pop(0))
                before, ticks = ticks, await recipe_load.counts.get(caller, "ticks") or 0
                assert ticks >= before
            assert [node.process.poll() for node in nodes] == [None, None], [node.said for node in nodes]
            load.stop()
            await load.ended.wait()
        assert ticks > 2, "the job has run"
        assert load.rounds > 4 * recipe_load.KEYS
