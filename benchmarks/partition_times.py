"""Measure in virtual time when each side of a partition of five nodes has a ring of its own, and so serves all keys.

Run it from the root of the repository: ``python -m benchmarks.partition_times``.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import logging
from statistics import median

from swimring.testing import run_simulation
from tests.support.membership.partition_times import time_until_served

SEEDS = range(20)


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
