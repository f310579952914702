"""Prepared statements while a table of PostgreSQL grows from empty: `python -m benchmarks.durable.growth`.

One pair of connections writes all rows, with the plans that it has made for the empty table. Autovacuum is off, so
nothing makes the server plan again. The status is 1 if the server has read more rows than the few that were asked for.
"""

# ruff: noqa: T201, TID251 - a program that measures time, and prints
import argparse
import sys
import time
from dataclasses import replace

import trio

from benchmarks.chaos.durable import open_database
from swimring.identity import Fence
from swimring.storage import Due, Save, Take, open_storage

BATCH = 1_000
MONTH = 30 * 86_400.0


def saves_from(first):
    defaults = {"fence": Fence(1, "n1"), "sequence": 1, "content": bytes(20), "due_in": MONTH, "may_insert": True}
    return [Save(key=("counter", b"k%d" % number), **defaults) for number in range(first, first + BATCH)]


async def milliseconds(statement, *arguments):
    began = time.perf_counter()
    await statement(*arguments)
    return f"{(time.perf_counter() - began) * 1e3:.1f}"


async def grow(server, database, rows):
    async with open_storage(server.url(database), cluster="c") as storage:
        server.execute("ALTER TABLE swimring_states SET (autovacuum_enabled = off)", database=database)
        server.execute("VACUUM ANALYZE", database=database)
        print("| rows | take, ms | save, ms | check, ms | scan for due rows, ms |\n|---:|---:|---:|---:|---:|")
        for first in range(0, rows + 1, BATCH):
            saves = saves_from(first)
            if first in {0, rows // 100, rows // 10, rows}:
                some = [replace(save, fence=Fence(first + 2, "n1")) for save in saves_from(0)[:20]]
                times = [
                    await milliseconds(storage.take, [Take(key=save.key, fence=save.fence) for save in some]),
                    await milliseconds(storage.save, some),
                    await milliseconds(storage.fences, [save.key for save in some]),
                    await milliseconds(storage.scan, "counter", Due(within=30, in_any_order=True)),
                ]
                print(f"| {first:,} |", " | ".join(times), "|")
            await storage.save(saves)


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.durable.growth", description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    rows = parser.parse_args().rows
    with open_database("postgresql") as (_, server):
        database = server.new_database()
        trio.run(grow, server, database, rows)
        read = server.rows_read(database)
    print(f"\nrows that the server has read: {read:,}")
    sys.exit(read > 2 * BATCH)


if __name__ == "__main__":
    main()
