"""Nodes of the first release and of today serve one cluster while it is rolled from one to the other and back."""

from __future__ import annotations

import random
import signal
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import trio

from examples.ticker import prices
from swimring.client import connect
from swimring.errors import InvalidRequest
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
    example: str = "",
    program: Path = COUNTER,
    storage: Path | None = None,
    options: tuple[str, ...] = (),
) -> Running:
    """Run a node with the code in ``version``, and wait until it serves: an example of its own, or ``program``."""
    if example or (version != ROOT and (version / "examples").exists()):
        program = version / f"examples/{example or 'counter'}.py"
    arguments = ("--name", name, "--cluster", "rolled", "--listen", "127.0.0.1:0", "--join", join, *options)
    arguments += () if storage is None else ("--storage", str(storage))
    environ = {**environment(), "PYTHONPATH": str(version)}
    node = await stack.enter_async_context(started("run", f"{program}:app", *arguments, environ=environ, cwd=version))
    await node.wait_address()
    return node


async def test_no_call_fails_and_no_state_is_lost_while_a_cluster_is_rolled(release: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = [await start(stack, release, "n00", "127.0.0.1:1")]
        nodes += [await start(stack, release, f"n0{number}", await nodes[0].wait_address()) for number in (1, 2)]
        mesh = await stack.enter_async_context(connect(await nodes[2].wait_address(), cluster="rolled"))
        load = Load(mesh)
        nursery = await stack.enter_async_context(trio.open_nursery())
        for number in range(BUSY_KEYS):
            nursery.start_soon(load.run, f"k{number}")
        nodes = await roll(stack, nodes, ROOT, turn=1)
        nodes = await roll(stack, nodes, release, turn=2)
        nursery.cancel_scope.cancel()
        assert load.failed == []
        assert min(load.added.values()) > 10


@pytest.mark.parametrize("each_release", ["4d231db5"], indirect=True)
async def test_a_roll_turns_keys_durable_and_they_outlast_all_nodes(each_release: Path, tmp_path: Path) -> None:
    durable = {"program": tmp_path / "durable_counter.py", "storage": tmp_path / "states.sqlite"}
    durable["program"].write_text(COUNTER.read_text().replace("replicas=2", "replicas=2, durable=True"))
    async with AsyncExitStack() as stack:
        nodes = [await start(stack, each_release, "n00", "127.0.0.1:1")]
        nodes += [await start(stack, each_release, "n01", await nodes[0].wait_address())]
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


async def test_a_handler_on_nodes_of_the_first_release_can_be_followed(release: Path) -> None:
    async with AsyncExitStack() as stack:
        nodes = {"old1": await start(stack, release, "old1", "127.0.0.1:1", example="ticker")}
        address = await nodes["old1"].wait_address()
        nodes["old2"] = await start(stack, release, "old2", address, example="ticker")
        mesh = await stack.enter_async_context(connect(address, await nodes["old2"].wait_address(), cluster="rolled"))
        await mesh.wait_ring("ticker", nodes=2)
        with trio.fail_after(HANGS):
            async with mesh.follow(prices, "ACME", every=0.01) as followed:
                first = await anext(followed)
                assert followed.gaps == 0
                nodes[first.node].signal(signal.SIGKILL)
                while (await anext(followed)).node == first.node:
                    pass
                assert followed.gaps == 1


async def test_keys_are_listed_as_soon_as_no_node_of_the_first_release_has_any(release: Path) -> None:
    async with AsyncExitStack() as stack:
        old = await start(stack, release, "old", "127.0.0.1:1")
        new = await start(stack, ROOT, "new", await old.wait_address())
        mesh = await stack.enter_async_context(connect(await new.wait_address(), cluster="rolled"))
        await mesh.wait_ring("counter", nodes=2)
        for number in range(KEYS):
            await mesh.request({"ns": "counter", "cmd": "add", "key": f"k{number}"})
        with pytest.raises(InvalidRequest, match="old runs an earlier release, which cannot list keys"):
            await anext(aiter(mesh.keys("counter")))
        old.signal(signal.SIGTERM)
        assert await old.wait_ended() == 0, old.said
        assert sorted([key async for key in mesh.keys("counter")]) == sorted(f"k{number}" for number in range(KEYS))
