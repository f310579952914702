"""A cluster is rolled from the previous release and back, while callers of both releases have streams open."""

import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial

import trio

from tests.compatibility.conftest import ROOT
from tests.compatibility.test_rolling_upgrade import roll, start
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

PROGRAM = ROOT / "tests/support/releases/followed_counters.py"


async def wait_for_progress(callers):
    for caller in callers:
        await caller.stdin.send_all(b"?")
        assert await caller.stdout.receive_some() == b"!"


async def test_each_follower_gets_each_state_unchanged_in_a_roll_and_back(previous):
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(4 * HANGS))
        nodes = [await start(stack, previous, "n00", "127.0.0.1:1", program=PROGRAM)]
        seed = await nodes[0].wait_address()
        nodes.append(await start(stack, previous, "n01", seed, program=PROGRAM))
        nursery = await stack.enter_async_context(trio.open_nursery())
        callers = []
        for name, version in {"old": previous, "new": ROOT}.items():
            command = [sys.executable, "-P", PROGRAM, seed, name]
            environ = {**environment(), "PYTHONPATH": str(version)}
            run = partial(trio.run_process, command, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            callers.append(await nursery.start(run))
        await wait_for_progress(callers)

        for turn, version in enumerate([ROOT, previous], 1):
            nodes = await roll(stack, nodes, version, turn=turn, program=PROGRAM)
            await wait_for_progress(callers)

        for caller in callers:
            await caller.stdin.aclose()
            await caller.stdout.aclose()
            assert await caller.wait() == 0
