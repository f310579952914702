"""Tables that an administrator has partitioned. In each partition, the places of the rows begin anew."""

from dataclasses import replace

import psycopg
import pytest
import trio

from swimring.identity import Fence
from swimring.storage import Ended, Existing, RecordEdit, Save, Span, Take, open_storage
from swimring.storage.sql import DELETED_INDEX, DUE_INDEX
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.partitions import partition, partitioned_database
from tests.support.databases.schema_samples import SAMPLES
from tests.support.state.durable_counters import DurableCounters
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.slow

SAVES = [
    Save(
        key=("chats", b"k%d" % number), fence=Fence(1, "n1"), sequence=1, content=b"one", may_insert=True,
        records=[RecordEdit(b"life%d" % number, b"a", b"text")], entries={"i": b"k%d" % number},
    )
    for number in range(40)
]  # fmt: skip
FIRST, LIFE = SAVES[0], b"life0"
DELETED = replace(FIRST, sequence=2, exists=False, records=(), entries=None)


async def purge(storage):
    await storage.save([DELETED])
    assert await storage.purge([save.key for save in SAVES], Ended(deleted_for=0)) == 1


async def purge_with_life(storage):
    await storage.save([DELETED])
    assert await storage.purge_lives({FIRST.key: LIFE}, Ended(deleted_for=0)) == 1
    assert [await storage.sweep_records("chats") for _ in range(3)] == [1, 1, 0]


async def delete_record(storage):
    assert await storage.save([replace(FIRST, sequence=2, records=[RecordEdit(LIFE, b"a", None)])]) == [True]


async def drop_stale_entry(storage):
    await storage.save([DELETED])
    await storage.drop_entries("chats", None)


@pytest.mark.parametrize(
    ("delete", "left"),
    [
        (purge, (39, 40, 40)),
        (purge_with_life, (39, 39, 39)),
        (delete_record, (40, 39, 40)),
        (drop_stale_entry, (40, 40, 39)),
    ],
)
async def test_a_delete_takes_no_row_of_another_key(postgres, delete, left):
    database = partitioned_database(postgres)
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        assert all(await storage.save(SAVES))
        await delete(storage)
        found = await storage.read_entries("chats", "i", Span(first=b"k1", end=b"l", limit=100), Existing())
        assert [item.value for item in found.items] == [b"one"] * 39
        assert all(await storage.take([Take(key=save.key, fence=Fence(2, "n2")) for save in SAVES[1:]]))
    counts = ", ".join(f"(SELECT count(*) FROM swimring_{table})" for table in ("states", "records", "entries"))
    assert postgres.execute(f"SELECT {counts}", database=database) == [left]


async def test_states_outlast_the_partitioning_and_nodes_that_join(postgres):
    database, counters, keys = postgres.new_database(), DurableCounters(), [f"k{number}" for number in range(60)]
    async with open_nodes(1, counters.service, storage=postgres.url(database)) as (node,):
        for key in keys:
            await node.call(counters.add, key)
    partition(postgres, database)
    async with open_nodes(3, counters.service, storage=postgres.url(database)) as nodes:
        assert [await nodes[0].call(counters.add, key) for key in keys] == [2] * len(keys)


@pytest.mark.parametrize("index", [DUE_INDEX, DELETED_INDEX], ids=lambda index: index.suffix)
async def test_each_partition_gets_a_missing_index(postgres, index):
    database = postgres.new_database()
    postgres.execute((SAMPLES / "version-1.sql").read_text(), database=database)
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        partition(postgres, database)
        with trio.fail_after(HANGS):
            while not await storage._has_index(index):  # noqa: ASYNC110 - the server has no event
                await trio.sleep(0.05)
    names = f"SELECT count(*) FROM pg_indexes WHERE indexname LIKE '%_{index.suffix}'"
    assert postgres.execute(names, database=database) == [(8,)]


async def test_an_index_that_the_partitions_have_under_another_name_is_not_built_again(postgres):
    async with open_storage(postgres.url(partitioned_database(postgres)), cluster="c") as storage:
        assert [await storage._has_index(index) for index in (DUE_INDEX, DELETED_INDEX)] == [True, True]


@pytest.mark.parametrize("published", ["TABLE swimring_states", "ALL TABLES"])
async def test_the_script_of_the_manual_refuses_a_table_that_is_published(postgres, published):
    database = postgres.new_database()
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
    postgres.execute(f"CREATE PUBLICATION changes FOR {published}", database=database)
    with pytest.raises(psycopg.errors.RaiseException, match="swimring_states is in a publication"):
        partition(postgres, database)
    assert ("swimring_states",) in postgres.execute("SELECT tablename FROM pg_publication_tables", database=database)


@pytest.mark.parametrize("batch", [1, 200])
@pytest.mark.parametrize("statistics", ["current", "stale"])
@pytest.mark.parametrize("has_partitions", [False, True])
async def test_a_purge_reads_only_the_rows_of_its_batch(postgres, has_partitions, statistics, batch):
    database = partitioned_database(postgres) if has_partitions else postgres.new_database()
    rows = """INSERT INTO swimring_states
            SELECT 'c', 's', int4send(n), 1, 'n1', 1, false, now(), NULL, '' FROM generate_series(0, 15000) n;
        INSERT INTO swimring_entries SELECT 'c', 's', int4send(n), '', 1, now(), '' FROM generate_series(0, 15000) n;"""
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        turn_off_autovacuum(postgres, database)  # it would change the statistics at a random moment
        postgres.execute(rows, database=database)
        if statistics == "stale":
            postgres.execute("DELETE FROM swimring_states; DELETE FROM swimring_entries", database=database)
        postgres.execute("ANALYZE swimring_states, swimring_entries", database=database)
        if statistics == "stale":
            postgres.execute(rows, database=database)
    before = all_rows_read(postgres, database)
    async with open_storage(postgres.url(database), cluster="c") as storage:
        lives = {("s", number.to_bytes(4)): b"" for number in range(batch)}
        assert await storage.purge_lives(lives, Ended(deleted_for=0)) == batch
    assert batch <= all_rows_read(postgres, database) - before <= 20 + 5 * batch


def turn_off_autovacuum(postgres, database):
    tables = "SELECT relname FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace"
    names = [name for (name,) in postgres.execute(tables, database=database)]
    assert names
    for name in names:
        postgres.execute(f"ALTER TABLE {name} SET (autovacuum_enabled = off)", database=database)


def all_rows_read(postgres, database):
    postgres.wait_until("SELECT count(*) = 0 FROM pg_stat_activity WHERE datname = %s", [database])
    counts = "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_user_tables"
    return postgres.execute(counts, database=database)[0][0]
