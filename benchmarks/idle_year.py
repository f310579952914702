"""Measure the processor time of a simulated year in which three nodes with every recipe, and a client, are idle.

Run it from the root of the repository: ``python -m benchmarks.idle_year``. For comparison it also measures ten idle
minutes with ``skip_time=False``.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import resource

from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.idle_cluster import YEAR, every_recipe, steps_of_sleep

UNSKIPPED = 600


def processor_time() -> float:
    """Return the seconds of processor time of this process. A simulation answers for the clocks of `time`."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def measure(seconds: float, *, skip_time: bool, seed: int) -> tuple[int, float]:
    """Return the steps of tasks and the processor time of so many idle seconds after the start of the cluster."""

    async def scenario() -> tuple[int, float]:
        async with open_sim_cluster(skip_time=skip_time) as cluster, every_recipe(cluster):
            began = processor_time()
            return await steps_of_sleep(seconds), processor_time() - began

    return run_simulation(scenario, seed=seed)


def main() -> None:
    """Print both measurements."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the seed of the simulations")
    seed = parser.parse_args().seed
    steps, seconds = measure(YEAR, skip_time=True, seed=seed)
    print(f"a year: {steps:,} steps, {seconds:.2f} s")
    steps, seconds = measure(UNSKIPPED, skip_time=False, seed=seed)
    print(f"{UNSKIPPED} s without skipping: {steps:,} steps, {seconds:.2f} s")


if __name__ == "__main__":
    main()
