"""A deadline that a client lifts, between real processes of today and of the previous release."""

import sys

import pytest
import trio

from tests.compatibility.conftest import ROOT
from tests.support.calls import gateway_service
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

CALLER = """
import math, sys, trio
from swimring import DeadlineExceeded
from swimring.client import connect
from lines import endless, ticks

async def main():
    async with connect(sys.argv[1]) as mesh, mesh.open(endless) as beside:
        await anext(beside)
        try:
            with trio.fail_after(5) as scope:
                async with mesh.open(ticks) as items:
                    scope.deadline = math.inf
                    while await anext(items) < math.inf:
                        pass
            print("lifted")
        except DeadlineExceeded:
            print("kept")
        for _ in range(20):  # more than a window, so the connection has survived
            await anext(beside)

trio.run(main)
"""


@pytest.mark.parametrize(("caller", "node"), [("today", "previous"), ("previous", "today")])
async def test_a_lifted_deadline_moves_at_the_node(previous, tmp_path, caller, node):
    sources = {"today": ROOT, "previous": previous}
    variables = {name: {**environment(), "PYTHONPATH": str(source)} for name, source in sources.items()}
    (tmp_path / "lines.py").symlink_to(gateway_service.__file__)
    options = "--listen", "127.0.0.1:0", "--admin", "off", "--join", "127.0.0.1:1"
    with trio.fail_after(HANGS):
        async with started("run", "lines:app", *options, cwd=tmp_path, environ=variables[node]) as running:
            command = sys.executable, "-c", CALLER, await running.wait_address()
            done = await trio.run_process(command, cwd=tmp_path, env=variables[caller], capture_stdout=True)
    assert done.stdout.decode().strip() == "lifted"
