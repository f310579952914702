"""Simulate a thousand members in one process that join, die, split and heal, and measure what it costs.

Run it from the root of the repository: ``python -m benchmarks.bad_day --nodes 1000 --seed 1``, or by
``nox -s bench -- bad_day --nodes 1000``. Virtual times and counts follow from the seed; the other figures depend on the
machine.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import functools
import resource

from swimring.testing import run_simulation
from tests.support.membership.bad_day import WHOLE_DAY, bad_day
from tests.support.membership.gossip_crowd import collect_rarely


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    collect_rarely()
    before = resource.getrusage(resource.RUSAGE_SELF)

    def spent() -> float:
        now = resource.getrusage(resource.RUSAGE_SELF)
        return now.ru_utime + now.ru_stime - before.ru_utime - before.ru_stime

    def tell(text: str) -> None:
        print(f"  {spent():7.1f} s CPU: {text}", flush=True)

    print(f"{arguments.nodes} members, seed {arguments.seed}", flush=True)
    account = run_simulation(functools.partial(bad_day, arguments.nodes, tell), seed=arguments.seed)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    per_member = (peak - before.ru_maxrss / 1024) / arguments.nodes
    tell(f"{WHOLE_DAY.end} virtual seconds")
    for field in account.__slots__:
        print(f"  {field:20} {getattr(account, field)}")
    print(f"  peak memory          {peak:.0f} MiB, {per_member:.2f} MiB a member")


if __name__ == "__main__":
    main()
