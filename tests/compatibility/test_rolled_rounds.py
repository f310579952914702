"""A service that is large enough for shared rounds is rolled from real nodes of release 0.6, and half of it back."""

import subprocess
import sys
from collections import Counter
from functools import partial

import pytest
import trio

from swimring.client import connect
from tests.compatibility.conftest import ROOT
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

pytestmark = pytest.mark.release

PROGRAM = ROOT / "tests/support/releases/several_counters.py"


@pytest.mark.parametrize("each_release", ["51d47908"], indirect=True)
async def test_no_write_is_lost_and_rounds_begin_when_the_release_has_left(each_release):
    processes = {}
    addresses = [""]
    added = Counter()
    has_led = trio.Event()

    async def listen(process):
        async for output in process.stdout:
            if b"round" in output:
                has_led.set()

    async def start(name, version):
        command = [sys.executable, PROGRAM, name, addresses[-1]]
        environ = {**environment(), "PYTHONPATH": str(version)}
        run = partial(trio.run_process, command, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        process = processes[name] = await nursery.start(run)
        addresses.append((await process.stdout.receive_some()).decode().split()[0])
        nursery.start_soon(listen, process)

    async def write(*, nodes):
        """Add to ten new keys, and to all earlier ones."""
        async with connect(addresses[-1], cluster="rolled") as mesh:
            await mesh.wait_ring("counter", nodes=nodes)
            for key in map(str, range(len(added) + 10)):
                added[key] += 1
                assert await mesh.request({"ns": "counter", "cmd": "add", "key": key}, once=True) == added[key]

    async def replace(old, new, version):
        with trio.fail_after(HANGS):
            await start(new, version)
            await write(nodes=15)
            await processes[old].stdin.aclose()
            await processes[old].wait()
            await write(nodes=10)

    async with trio.open_nursery() as nursery:
        with trio.fail_after(HANGS):
            await start("a", each_release)
            await start("b", each_release)
            await write(nodes=10)
        await replace("a", "c", ROOT)
        assert not has_led.is_set()
        await replace("b", "d", ROOT)
        with trio.fail_after(HANGS):
            while not has_led.is_set():
                await write(nodes=10)
        await replace("c", "e", each_release)
        nursery.cancel_scope.cancel()
