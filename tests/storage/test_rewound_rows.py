"""A backup is restored under a running node, in each kind of storage."""

import sqlite3
from contextlib import closing

import pytest

from swimring import Request, Service
from tests.support.databases.fail_over import open_nodes

pytestmark = pytest.mark.slow

TABLES = "swimring_states", "swimring_records"
app = Service("wallets")
wallets = app.own_keys(int, durable=True)
entries = wallets.records("entries", int)


@app.on("add", once=True)
async def add(request: Request, cents: int, *, books: bool) -> None:
    wallets.of(request).state += cents
    if books:
        entries.of(request).append(cents)


@app.on("close", once=True)
async def close(request: Request) -> None:
    await wallets.of(request).delete()


@app.on("read", idempotent=True, shared=True)
async def read(request: Request) -> tuple[int, int]:
    return wallets.of(request).state, sum(one.value for one in await entries.of(request).page())


async def restore_under(node, execute, caplog):
    for key in "booked", "plain", "booked later", "closed", "unchanged":
        await node.call(add, key, 100, books=key in {"booked", "closed", "unchanged"})
    for table in TABLES:
        execute(f"CREATE TABLE backup_{table} AS SELECT * FROM {table}")
    for key in "booked", "plain", "booked later", "new":
        await node.call(add, key, 20, books=key.startswith("booked"))
    await node.call(close, "closed")
    for table in TABLES:
        execute(f"DELETE FROM {table}")
        execute(f"INSERT INTO {table} SELECT * FROM backup_{table}")
    for key in EXPECTED:
        await node.call(add, key, 3, books=key != "plain")
    logged = [one.args[:4] for one in caplog.records if getattr(one, "event", "") == "storage.rewound"]
    older = [(key, "wallets", 1, 2) for key in (b"booked", b"plain", b"booked later", b"closed")]
    assert logged == [*older, (b"new", "wallets", 0, 1)]
    storage = node.ownership_statistics().storage
    assert (storage.rewound_rows, storage.refused_saves) == (5, 0)


EXPECTED = {
    "booked": (103, 103),
    "plain": (123, 0),  # a key without records is stored whole, which saves its lost write
    "booked later": (103, 3),
    "closed": (103, 103),
    "new": (3, 3),
    "unchanged": (103, 103),
}


async def check_storage(where, execute, caplog):
    async with open_nodes(1, app, storage=where) as (node,):
        await restore_under(node, execute, caplog)
    async with open_nodes(1, app, storage=where) as (node,):
        assert {key: await node.call(read, key) for key in EXPECTED} == EXPECTED


async def test_state_and_records_agree_in_sqlite(tmp_path, caplog):
    def execute(statement):
        with closing(sqlite3.connect(tmp_path / "wallets.sqlite", isolation_level=None)) as connection:
            connection.execute(statement)

    await check_storage(tmp_path / "wallets.sqlite", execute, caplog)


async def test_state_and_records_agree_in_postgresql(postgres, caplog):
    database = postgres.new_database()
    await check_storage(postgres.url(database), lambda text: postgres.execute(text, database=database), caplog)


async def test_state_and_records_agree_in_a_simulation(cluster, caplog):
    [one] = await cluster.start(1, app)
    await restore_under(one.node, cluster.database._connection.execute, caplog)
    one.crash()
    await one.restart()
    assert {key: await one.node.call(read, key) for key in EXPECTED} == EXPECTED
