"""What the distance to PostgreSQL costs: `nox -s bench -- durable.distance`.

It counts the round trips of each operation, alone and 64 at once. Then it keeps 64 readers of records busy, and
measures their rate and the time of a read of a state beside them, without a delay and with several.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import logging
import statistics

import trio

from tests.support.databases.distance import KEYS, Operations, app, errands, open_link
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.postgres_server import run_postgres

OPERATIONS = (
    "write", "write_new_key", "read_state", "read_records", "begin_following", "find", "count", "list_keys",
    "run_workflow",
)  # fmt: skip


async def count_round_trips(postgres):
    print("| round trips | alone | 64 at once |\n|---|---:|---:|")
    async with open_link(postgres, delay=0.005) as link, open_nodes(1, app, errands, storage=link.url) as (node,):
        operations = Operations(node)
        await operations.prepare()
        for name in OPERATIONS:
            alone = await link.round_trips(getattr(operations, name), KEYS[:1], attempts=3)
            together = await link.round_trips(getattr(operations, name), KEYS, attempts=3)
            print(f"| {name.replace('_', ' ')} | {alone} | {together} |", flush=True)


async def measure_busy_readers(postgres, milliseconds, seconds):
    async def keep_reading(key):
        nonlocal reads
        while True:
            await operations.read_records(key)
            reads += 1

    reads = 0
    waits = []
    async with open_link(postgres, delay=milliseconds / 1_000) as link:
        url = link.url if milliseconds else postgres.url(postgres.new_database())
        async with open_nodes(1, app, storage=url) as (node,), trio.open_nursery() as nursery:
            operations = Operations(node)
            await operations.prepare()
            await operations.write("quiet")
            for key in KEYS:
                nursery.start_soon(keep_reading, key)
            nursery.cancel_scope.relative_deadline = seconds
            while True:
                began = trio.current_time()
                await operations.read_state("quiet")
                waits.append(trio.current_time() - began)
    wait = statistics.median(waits) * 1_000
    print(f"| {milliseconds:g} ms | {reads / seconds:,.0f} | {wait:.1f} ms | {reads / len(waits):.1f} |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--delays", type=float, nargs="*", default=[0, 1, 5], help="milliseconds")
    parser.add_argument("--seconds", type=float, default=5, help="for each delay")
    parser.add_argument("--no-counts", action="store_true", help="leave out the table of round trips")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    with run_postgres(syncs=False) as postgres:
        if not arguments.no_counts:
            trio.run(count_round_trips, postgres)
        print("\n| delay | reads of records a second | read of a state | reads of records meanwhile |")
        print("|---|---:|---:|---:|")
        for delay in arguments.delays:
            trio.run(measure_busy_readers, postgres, delay, arguments.seconds)


if __name__ == "__main__":
    main()
