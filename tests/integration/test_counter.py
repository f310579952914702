"""Counters in memory, in real processes that are stopped, restarted and killed."""

from __future__ import annotations

import signal
from contextlib import AsyncExitStack
from pathlib import Path

import trio

from swimring import Node, open_node
from swimring.client import Mesh, connect
from tests.support.releases.memory_counter import add, read
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import Running, running

COUNTER = Path(__file__).parents[2] / "examples" / "counter.py"
KEYS = [f"c{number}" for number in range(30)]


async def start(stack: AsyncExitStack, cluster: str, name: str, join: str) -> Running:
    options = ("--cluster", cluster, "--name", name, "--join", join)
    node = await stack.enter_async_context(running("tests.support.releases.memory_counter:app", *options))
    await node.wait_address()
    return node


def test_the_counter_fits_in_twenty_lines() -> None:
    assert len([line for line in COUNTER.read_text().splitlines() if line]) <= 20


async def test_counters_survive_two_restarts_and_a_kill(tmp_path: Path) -> None:
    cluster, count = f"counter-{abs(hash(str(tmp_path))) % 10**8}", 0
    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            asker = await stack.enter_async_context(
                open_node(cluster=cluster, name="asker", listen="127.0.0.1:0", join=["127.0.0.1:1"])
            )
            seed = str(asker.me.address)
            nodes = {name: await start(stack, cluster, name, seed) for name in "abc"}
            await asker.wait_ring("counter", nodes=3)
            for name in "ab":
                count = await count_all(asker, count)
                nodes[name].signal(signal.SIGTERM)
                count = await count_all(asker, count)
                assert await nodes[name].wait_ended() == 0
                nodes[name] = await start(stack, cluster, name, seed)
            await asker.wait_ring("counter", nodes=3)
            count = await count_all(asker, count)  # which copies each counter to three nodes
            nodes["b"].signal(signal.SIGKILL)
            assert [await asker.call(read, key) for key in KEYS] == [count] * len(KEYS)


async def test_each_call_counts_once_although_a_node_is_killed_amid_them(tmp_path: Path) -> None:
    cluster, told = f"once-{abs(hash(str(tmp_path))) % 10**8}", {key: list[int]() for key in KEYS}
    amid = trio.Event()

    async def count(caller: Node | Mesh, key: str) -> None:
        for _ in range(10):
            told[key].append(await caller.call(add, key))
            if len(told[key]) == 5:
                amid.set()

    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            asker = await stack.enter_async_context(
                open_node(cluster=cluster, name="asker", listen="127.0.0.1:0", join=["127.0.0.1:1"])
            )
            seed = str(asker.me.address)
            nodes = {name: await start(stack, cluster, name, seed) for name in "abcd"}
            await asker.wait_ring("counter", nodes=4)
            direct = await stack.enter_async_context(connect(seed, cluster=cluster))
            forwarded = await stack.enter_async_context(connect(seed, cluster=cluster, forward=True))
            async with trio.open_nursery() as nursery:
                for key in KEYS:
                    for caller in (asker, direct, forwarded):
                        nursery.start_soon(count, caller, key)
                await amid.wait()
                nodes["b"].signal(signal.SIGKILL)
    assert {key: sorted(numbers) for key, numbers in told.items()} == {key: list(range(1, 31)) for key in KEYS}


async def count_all(asker: Node, count: int) -> int:
    """Increment each counter; return their common value."""
    assert [await asker.call(add, key) for key in KEYS] == [count + 1] * len(KEYS)
    return count + 1
