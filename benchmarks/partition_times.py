"""Measure in virtual time when each side of a partition of five nodes has a ring of its own, and so serves all keys.

Run it from the root of the repository: ``python -m benchmarks.partition_times``.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import logging
from statistics import median

import trio

from swimring import Service
from swimring.testing import SimNode, run_simulation
from tests.support.simulation.settled_cluster import settled_cluster

SEEDS = range(20)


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


def main() -> None:
    logging.disable()
    for profile in ("local", "lan"):
        for cut_off in (1, 2):
            runs = [run_simulation(time_until_served, profile, cut_off, seed=seed) for seed in SEEDS]
            for size in (5 - cut_off, cut_off):
                times = [run[size] for run in runs]
                print(f"{profile}, {size} of 5 nodes: {median(times):.0f} s ({min(times):.0f} to {max(times):.0f})")


if __name__ == "__main__":
    main()
