"""Recipes under faults: messages for many filters, jobs, and keys that are listed."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from swimring.errors import CallError, NodeClosed
from swimring.recipes import KeyValue, Run, Schedule, Topics
from swimring.testing import open_sim_cluster

if TYPE_CHECKING:
    from swimring.testing import SimCluster, SimNode


async def rest(run: Run) -> None:
    await trio.sleep(1)


async def disturb(cluster: SimCluster, paused: SimNode, isolated: SimNode, killed: SimNode) -> None:
    await trio.sleep(3)
    paused.pause()
    await trio.sleep(3)
    paused.resume()
    await trio.sleep(3)
    with cluster.isolate(isolated):
        await trio.sleep(12)
    killed.crash()
    await trio.sleep(5)
    await killed.restart()


async def scenario(seed: int) -> str:
    """Run it; return a digest of all deliveries."""
    news, values, jobs = Topics("news", int), KeyValue("values", int, replicas=1), Schedule("jobs", replicas=1)
    for number in range(8):
        jobs.run(f"job {number}", every=5 + number)(rest)

    async def work(node: SimNode) -> None:
        for number in range(1_000):
            await trio.sleep(0.3)
            try:
                await news.publish(node.node, f"room/{number % 7}", number)
                await values.put(node.node, f"k{number % 30}", number)
            except CallError, NodeClosed:
                continue

    async def read(node: SimNode) -> None:
        async with news.subscribe(node.node, *(f"room/{number}" for number in range(7))) as messages:
            async for _message in messages:
                pass

    async with open_sim_cluster() as cluster:
        first, *others = await cluster.start(4, news, values, jobs)
        await cluster.settled()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work, first)
            nursery.start_soon(read, first)
            await disturb(cluster, others[seed % 3], *others[:2])
            await cluster.settled()
            assert len([key async for key in values.keys(first.node)]) > 20
            nursery.cancel_scope.cancel()
        return cluster.network.trace.digest
