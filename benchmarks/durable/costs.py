"""What a durable key costs in PostgreSQL: `python -m benchmarks.durable.costs`.

A node writes a small state again and again, one call at a time: plainly, with a reminder that stays as it is, and with
an index. Then the rows are multiplied, for their size, the pass after a full stop, and the scan of a purge.
"""

# ruff: noqa: T201, TID251 - a program that measures time, and prints
import argparse
import logging
import time
from dataclasses import dataclass

import trio

from benchmarks.chaos.durable import open_database
from swimring import Reminder, Request, Service, open_node
from swimring.storage import Ended, open_storage

KEYS, ROUNDS = 20, 50
ALL_COLUMNS = {
    "swimring_states": "fence, owner, sequence, present, used, due, content",
    "swimring_entries": "name, sequence, used, entry || int4send(number)",
}


@dataclass
class Wallet:
    owner: str = "ada@example.org"
    cents: int = 0


def program(kind):
    app = Service("wallets")
    wallets = app.own_keys(Wallet, durable=True, find_by=["cents"] if kind == "with an index" else ())

    @app.on("add", once=False)
    async def add(request: Request) -> None:
        own = wallets.of(request)
        own.state.cents += 1
        if kind == "with a reminder" and own.state.cents == 1:
            await own.remind("close", after=86_400)
        else:
            await own.checkpoint()

    @wallets.on_reminder("close", once=False)
    async def close(request: Request, reminder: Reminder) -> None: ...

    return app, wallets, add


async def write(server, database, kind):
    app, _, add = program(kind)
    async with open_node(app, storage=server.url(database), cluster="c", expect=1) as node:
        for round_ in range(ROUNDS + 1):
            if round_ == 1:
                ((before,),) = server.execute("SELECT pg_current_wal_insert_lsn()")
            for key in range(KEYS):
                await node.call(add, f"wallet{key}")
        ((wal,),) = server.execute("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", [before])
    server.rows_read(database)  # it waits until the connections have reported their counts
    share = "SELECT n_tup_hot_upd::float8 / n_tup_upd FROM pg_stat_user_tables WHERE relname = 'swimring_states'"
    print(f"| {kind} | {wal / KEYS / ROUNDS:.0f} | {server.execute(share, database=database)[0][0]:.0%} |")


async def grow(server, database, rows):
    for table, columns in ALL_COLUMNS.items():
        copies = f"""INSERT INTO {table} SELECT cluster, service, ('wallet-' || number)::bytea, {columns}
            FROM {table}, generate_series(1, {rows}) AS number WHERE key = 'wallet0'"""
        server.execute(copies, database=database)
        server.execute(f"VACUUM ANALYZE {table}", database=database)
        ((size,),) = server.execute("SELECT pg_total_relation_size(%s)", [table], database=database)
        print(f"{table}, with its indexes: {size / rows:.0f} bytes for each key")
    app, wallets, _ = program("with an index")
    async with open_node(app, storage=server.url(database), cluster="c", expect=1) as node:
        await node.count(wallets, limit=1)  # it waits for the pass
        seconds = node.ownership_statistics().storage.statements["pass"].seconds
        print(f"pass after a full stop: {seconds / rows * 1e6:.1f} µs for each key")
    async with open_storage(server.url(database), cluster="c") as storage:
        for name, ended in ("with", Ended(deleted_for=1e6, unused_for=1e6)), ("without", Ended(deleted_for=1e6)):
            began, page = time.perf_counter(), await storage.scan("wallets", ended, contents=True)
            while page.after is not None:
                page = await storage.scan("wallets", ended, after=page.after, contents=True)
            print(f"scan of a purge {name} forget_after: {(time.perf_counter() - began) * 1e3:.0f} ms for all keys")


async def measure(server, rows):
    print("| write | WAL, bytes | HOT updates |\n|---|---:|---:|")
    for kind in ("plain", "with a reminder", "with an index"):
        await write(server, database := server.new_database(), kind)
    print()
    await grow(server, database, rows)


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.durable.costs", description=__doc__)
    parser.add_argument("--rows", type=int, default=200_000)
    rows = parser.parse_args().rows
    logging.disable(logging.WARNING)
    with open_database("postgresql") as (_, server):
        trio.run(measure, server, rows)


if __name__ == "__main__":
    main()
