"""The time until each side of a partition of five nodes has a ring of its own."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from swimring import Service
from tests.support.simulation.settled_cluster import settled_cluster

if TYPE_CHECKING:
    from swimring.testing import SimNode


async def time_until_served(profile: str, cut_off: int) -> dict[int, float]:
    """Return by the size of each side the seconds until all its nodes have a ring of that side."""
    took: dict[int, float] = {}

    async def wait_served(side: list[SimNode]) -> None:
        began = trio.current_time()
        for one in side:
            await one.node.wait_ring(nodes=len(side))
        took[len(side)] = trio.current_time() - began

    async with settled_cluster(5, Service("s"), profile=profile, rules=()) as (cluster, nodes):
        await trio.sleep(10)
        with cluster.isolate(nodes[:cut_off]):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait_served, nodes[:cut_off])
                nursery.start_soon(wait_served, nodes[cut_off:])
    return took
