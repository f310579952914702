"""A cluster with a secret is rolled from the previous release, and then to required encryption, under load."""

from __future__ import annotations

import signal
import subprocess
import sys
from functools import partial

import pytest
import trio

from swimring import open_node
from swimring.client import connect
from tests.compatibility.conftest import ROOT
from tests.support.system.processes import Running, environment

pytestmark = pytest.mark.release

KEY = "07" * 32
NODE = """
import itertools, logging, sys, trio
from swimring import Service, open_node

name, seed, key, *encrypt = sys.argv[1:]
app = Service("rolled")

@app.on("where")  # not idempotent: a lost call fails
async def where(request) -> str:
    return request.node.name

async def load(node):
    for number in itertools.count():
        await node.call(where, f"k{number}")
        if number == 50:
            print("has made calls", flush=True)
        await trio.sleep(0.005)

async def main():
    settings = {"encrypt": word for word in encrypt}
    async with open_node(app, name=name, listen="127.0.0.1:0", join=[seed], secret=key, **settings) as node:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load, node)
            await node.wait_stop_asked()
            nursery.cancel_scope.cancel()

logging.basicConfig(level=logging.WARNING)
trio.run(main)
"""


async def test_no_call_fails_while_a_cluster_with_a_secret_is_rolled_to_encryption(previous):
    answered = set()
    async with (
        open_node(name="seed", cluster="rolled", listen="127.0.0.1:0", join=["127.0.0.1:1"], secret=KEY) as seed,
        connect(seed.me.address, secret=KEY) as mesh,
        trio.open_nursery() as nursery,
    ):

        async def start(version, name, *encrypt):
            run = partial(
                trio.run_process,
                [sys.executable, "-P", "-c", NODE, name, str(seed.me.address), KEY, *encrypt],
                env={**environment(), "PYTHONPATH": str(version)},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                check=False,
            )
            node = Running(await nursery.start(run))
            nursery.start_soon(node.listen)
            await node.wait_said("has made calls")
            return node

        async def load(caller):
            while True:
                for number in range(50):
                    answered.add((caller, await caller.request({"ns": "rolled", "cmd": "where", "key": f"k{number}"})))
                    await trio.sleep(0.005)

        nodes = [await start(previous, "old0", "off"), await start(previous, "old1", "off")]
        for caller in (seed, mesh):
            nursery.start_soon(load, caller)
        plain_peers = []
        for name, *encrypt in (["new0"], ["new1"], ["strict0", "require"], ["strict1", "require"]):
            nodes.append(await start(ROOT, name, *encrypt))
            leaving = nodes.pop(0)
            leaving.signal(signal.SIGTERM)
            assert await leaving.wait_ended() == 0, leaving.said
            plain_peers.append(leaving.said.count("are not encrypted"))
        assert [node.process.poll() for node in nodes] == [None, None], [node.said for node in nodes]
        assert plain_peers[2:] == [2, 1], "new0 has met both old nodes, and new1 one"
        assert not any("not encrypted" in node.said for node in nodes)
        assert {(caller, name) for caller in (seed, mesh) for name in ("old1", "new0", "strict0")} <= answered
        nursery.cancel_scope.cancel()
