"""What each operation costs with 10,000 and 100,000 keys, on each database: ``nox -s bench -- sizes``.

It counts round trips and examined rows, which do not depend on the machine. It fails if an operation does, if a listing
or an export examines more than three rows for each result, or if the round trips of a short operation grow by half.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import logging
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import trio

from tests.support.databases.at_size import Postgres, Shards, Sqlite, measure
from tests.support.databases.mongo_servers import run_mongodb
from tests.support.databases.postgres_server import run_postgres

DATABASES = "sqlite", "postgresql", "mongodb"


@contextmanager
def run_database(kind, folder):
    if kind == "sqlite":
        yield Sqlite(folder)
    elif kind == "postgresql":
        with run_postgres(syncs=False) as server:
            yield Postgres(server)
    else:
        with run_mongodb() as servers:
            servers.start_sharded()
            yield Shards(servers)


def costs_of(kind, keys):
    costs = {}

    def report(name, cost):
        costs[name] = cost
        examined = "-" if cost.examined is None else f"{cost.examined:,}"
        print(f"  {name:24} {cost.results:>9,} {cost.round_trips:>12,} {examined:>10}", flush=True)

    print(f"{f'{kind}, {keys:,} keys':26} {'results':>9} {'round trips':>12} {'examined':>10}", flush=True)
    with tempfile.TemporaryDirectory() as folder, run_database(kind, Path(folder)) as database:
        trio.run(measure, database, keys, Path(folder), report)
    return costs


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[10_000, 100_000], help="multiples of 100, from 1,100")
    parser.add_argument("--databases", nargs="+", choices=DATABASES, default=DATABASES)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    missed = []
    for kind in options.databases:
        by_size = [costs_of(kind, keys) for keys in sorted(options.keys)]
        small, large = by_size[0], by_size[-1]
        wasteful = [name for name in ("list", "export") if (large[name].examined or 0) > 3 * large[name].results]
        short = "start", "call", "page", "find"
        growing = [name for name in short if large[name].round_trips > 1.5 * small[name].round_trips]
        missed += [f"{name} on {kind}" for name in wasteful + growing]
    if missed:
        sys.exit(f"too costly: {', '.join(missed)}")


if __name__ == "__main__":
    main()
