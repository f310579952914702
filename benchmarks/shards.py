"""How the shards of MongoDB share the writes of one service, and their processor time: ``nox -s bench -- shards``.

One node increments durable counters. The writes of a shard are counted in its oplog. It reports no rate, since all
servers share one machine.

The keys are open, and 100 calls are in flight. There is one router, and one member in each shard.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import logging
import shutil
import statistics
import sys

import trio

from swimring import open_node
from tests.support.databases.mongo_servers import NO_SERVER, run_mongodb
from tests.support.state.durable_counters import DurableCounters

KEYS = 1_000
AT_ONCE = 100


async def measure(servers, rounds):
    """Return for each server the milliseconds that it has spent in each round, in which each key is written once."""
    counters = DurableCounters(reminders=False)
    spent = {name: [] for name in servers.ports}

    async def write(keys):
        for key in keys:
            await node.call(counters.add, str(key))

    async def write_all():
        async with trio.open_nursery() as nursery:
            for first in range(AT_ONCE):
                nursery.start_soon(write, range(first, KEYS, AT_ONCE))

    async with open_node(counters.service, storage=servers.url(), listen="127.0.0.1:0", join=[]) as node:
        await write_all()  # this opens the keys
        for _ in range(rounds):
            before = {name: servers.processor_time(name) for name in spent}
            await write_all()
            for name, times in spent.items():
                times.append(1000 * (servers.processor_time(name) - before[name]))
    return spent


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    if not shutil.which("mongos"):
        sys.exit(NO_SERVER)
    logging.disable(logging.WARNING)
    for count in (1, 2):
        with run_mongodb(may_yield=True) as servers:
            servers.start_sharded([1] * count)
            build = servers.command("a0", "buildInfo")
            print(f"shards: {count}; MongoDB {build['version']}, a {'debug' if build['debug'] else 'release'} build")
            spent = trio.run(measure, servers, rounds)
            writes = {name: servers.writes(name) for name in ("a0", "b0")[:count]}
        for name, times in spent.items():
            share = f", {writes[name] / sum(writes.values()):.0%} of the writes" if name in writes else ""
            print(f"  {name:8} {statistics.median(times):6.0f} ms of processor time for {KEYS:,} calls{share}")


if __name__ == "__main__":
    main()
