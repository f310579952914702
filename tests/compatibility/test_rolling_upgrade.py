"""Nodes of the previous release and of today serve one cluster while it is rolled forth and back."""

from __future__ import annotations

import random
import signal
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import Running, environment, started

if TYPE_CHECKING:
    from swimring.client import Mesh

ROOT = Path(__file__).parents[2]
COUNTER = ROOT / "tests/support/releases/memory_counter.py"
KEYS = 24
BUSY_KEYS = 12


class Load:
    """Adds to counters all the time, one call at a time for each key, and counts what was acknowledged."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self.added: Counter[str] = Counter()
        self.failed: list[str] = []

    async def run(self, key: str) -> None:
        dice = random.Random(key)  # with equal pauses, all keys would rest at the same time
        while True:
            try:
                with trio.fail_after(HANGS):
                    total = await self._mesh.request({"ns": "counter", "cmd": "add", "key": key}, once=True)
            except Exception as error:  # noqa: BLE001 - each failure is counted, whatever it is
                self.failed.append(f"{key}: {error!r}")
                return
            self.added[key] += 1
            if total != self.added[key]:
                self.failed.append(f"{key}: {total} instead of {self.added[key]}")
                return
            await trio.sleep(dice.uniform(0, 0.3))


async def roll(stack: AsyncExitStack, nodes: list[Running], version: Path, *, turn: int, **how) -> list[Running]:
    """Replace each node by one of ``version``: the new one joins first, then the old one leaves."""
    replaced = []
    for number, node in enumerate(nodes):
        replaced.append(await start(stack, version, f"n{turn}{number}", await nodes[-1].wait_address(), **how))
        node.signal(signal.SIGTERM)
        assert await node.wait_ended() == 0, node.said
    return replaced


async def start(
    stack: AsyncExitStack,
    version: Path,
    name: str,
    join: str,
    *,
    program: Path = COUNTER,
    storage: Path | None = None,
    options: tuple[str, ...] = (),
) -> Running:
    """Run ``program`` with the package in ``version``, and wait until it serves."""
    arguments = ("--name", name, "--cluster", "rolled", "--listen", "127.0.0.1:0", "--join", join, *options)
    arguments += () if storage is None else ("--storage", str(storage))
    environ = {**environment(), "PYTHONPATH": str(version)}
    node = await stack.enter_async_context(started("run", f"{program}:app", *arguments, environ=environ, cwd=version))
    await node.wait_address()
    return node


async def test_no_call_fails_and_no_state_is_lost_while_a_cluster_is_rolled(previous: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = [await start(stack, previous, "n00", "127.0.0.1:1")]
        nodes += [await start(stack, previous, f"n0{number}", await nodes[0].wait_address()) for number in (1, 2)]
        mesh = await stack.enter_async_context(connect(await nodes[2].wait_address(), cluster="rolled"))
        load = Load(mesh)
        nursery = await stack.enter_async_context(trio.open_nursery())
        for number in range(BUSY_KEYS):
            nursery.start_soon(load.run, f"k{number}")
        nodes = await roll(stack, nodes, ROOT, turn=1)
        nodes = await roll(stack, nodes, previous, turn=2)
        nursery.cancel_scope.cancel()
        assert load.failed == []
        assert min(load.added.values()) > 10


async def test_a_roll_turns_keys_durable_and_they_outlast_all_nodes(previous: Path, tmp_path: Path) -> None:
    durable = {"program": tmp_path / "durable_counter.py", "storage": tmp_path / "states.sqlite"}
    durable["program"].write_text(COUNTER.read_text().replace("replicas=2", "replicas=2, durable=True"))
    async with AsyncExitStack() as stack:
        nodes = [await start(stack, previous, "n00", "127.0.0.1:1")]
        nodes += [await start(stack, previous, "n01", await nodes[0].wait_address())]
        mesh = await stack.enter_async_context(connect(await nodes[1].wait_address(), cluster="rolled"))
        load = Load(mesh)
        nursery = await stack.enter_async_context(trio.open_nursery())
        for number in range(KEYS):
            await mesh.request({"ns": "counter", "cmd": "add", "key": f"idle{number}"}, once=True)
        for number in range(BUSY_KEYS):
            nursery.start_soon(load.run, f"k{number}")
        nodes = await roll(stack, nodes, ROOT, turn=1, **durable)
        with trio.fail_after(HANGS):
            for node in nodes:
                await node.wait_said("storage.complete")
        nursery.cancel_scope.cancel()  # the end of the block kills the nodes
    async with AsyncExitStack() as stack:
        node = await start(stack, ROOT, "n20", "127.0.0.1:1", **durable)
        async with connect(await node.wait_address(), cluster="rolled") as mesh:
            found = {
                key: await mesh.request({"ns": "counter", "cmd": "read", "key": key})
                async for key in mesh.keys("counter")
            }
    assert load.failed == []
    assert [found[f"idle{number}"] for number in range(KEYS)] == [1] * KEYS
    assert {found[key] - count for key, count in load.added.items()} <= {0, 1}  # the last call of each was cancelled
