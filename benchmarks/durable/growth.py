"""Prepared statements while the tables of PostgreSQL grow from empty: `python -m benchmarks.durable.growth`.

One pair of connections writes all rows, with the plans that it has made for the empty tables. Autovacuum is off, so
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
from swimring.storage import Due, Existing, RecordEdit, Save, Span, Take, open_storage

BATCH = 1_000
MONTH = 30 * 86_400.0
TABLES = "swimring_states", "swimring_records", "swimring_entries"
LIFE = bytes(16)
LAST_TEN = Span(first=b"", end=b"\xff", limit=10, reverse=True)


def saves_from(first):
    defaults = {"fence": Fence(1, "n1"), "sequence": 1, "content": bytes(20), "due_in": MONTH, "may_insert": True}
    keys = [b"k%d" % number for number in range(first, first + BATCH)]
    saves = [Save(key=("counter", key), entries={"by key": key}, **defaults) for key in keys]
    return [replace(saves[0], records=[RecordEdit(LIFE, key, bytes(20)) for key in keys]), *saves[1:]]


async def milliseconds(statement, *arguments):
    began = time.perf_counter()
    await statement(*arguments)
    return f"{(time.perf_counter() - began) * 1e3:.1f}"


async def grow(server, database, rows):
    async with open_storage(server.url(database), cluster="c") as storage:
        await storage.prepare_records()
        for table in TABLES:
            server.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = off)", database=database)
        server.execute("VACUUM ANALYZE", database=database)
        print("| rows | take, ms | save, ms | check, ms | scan for due rows, ms | page, ms | search, ms |")
        print("|---:" * 7 + "|")
        for first in range(0, rows + 1, BATCH):
            saves = saves_from(first)
            if first in {0, rows // 100, rows // 10, rows}:
                some = [replace(save, fence=Fence(first + 2, "n1")) for save in saves_from(0)[1:21]]
                times = [
                    await milliseconds(storage.take, [Take(key=save.key, fence=save.fence) for save in some]),
                    await milliseconds(storage.save, some),
                    await milliseconds(storage.fences, [save.key for save in some]),
                    await milliseconds(storage.scan, "counter", Due(within=30, in_any_order=True)),
                    await milliseconds(storage.read_page, some[0].key, some[0].fence, LIFE, LAST_TEN),
                    await milliseconds(storage.read_entries, "counter", "by key", LAST_TEN, Existing()),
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
        read = sum(server.rows_read(database, table) for table in TABLES)
    print(f"\nrows that the server has read: {read:,}")
    sys.exit(read > 2 * BATCH)


if __name__ == "__main__":
    main()
