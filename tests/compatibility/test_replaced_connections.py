"""A connection between processes of two releases is replaced and closed, and loses no call, cast or row."""

import re
import signal
import subprocess
import sys
from functools import partial

import pytest
import trio

from tests.compatibility.conftest import ROOT
from tests.support.releases import uploading_peer
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_first
from tests.support.system.processes import Running, environment

CASES = [("client", "server"), ("client", "client"), ("node", "server"), ("node", "node")]


@pytest.mark.parametrize(("caller_role", "old_role"), all_but_first(pytest.mark.release, CASES))
async def test_a_rotation_and_a_leaving_caller_lose_nothing(caller_role, old_role, previous):
    async def start(role, *arguments):
        run = partial(
            trio.run_process,
            [sys.executable, "-P", uploading_peer.__file__, role, *arguments],
            env={**environment(), "PYTHONPATH": str(previous if role == old_role else ROOT)},
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        process = Running(await nursery.start(run))
        nursery.start_soon(process.listen)
        return process

    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            server = await start("server")
            await server.wait_said(" now")
            caller = await start(caller_role, re.search(r"serves at (\S+)", server.said)[1])
            assert await caller.wait_ended() == 0, caller.said
            server.signal(signal.SIGTERM)
            assert await server.wait_ended() == 0, server.said
    assert re.findall(r"noted (\w+)", server.said) == ["before", *["between"] * uploading_peer.ROWS, "after"]
    assert f"stored {[*range(uploading_peer.ROWS)]}" in server.said
