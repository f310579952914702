"""Statements for a single key, which have rows of VALUES in the place of arrays."""

from contextlib import nullcontext
from dataclasses import replace
from itertools import product

import pytest
import trio

from swimring import StorageError
from swimring.identity import Fence
from swimring.state import RecordEdit
from swimring.storage import Save, Take, open_storage
from swimring.storage.postgres import primary as postgres_primary
from swimring.storage.postgres import values as postgres_values
from swimring.storage.postgres.values import bind

KEY = "links", b"key"
SAVE = Save(key=KEY, fence=Fence(1, "n1"), sequence=1, content=b"first", may_insert=True)
LIFE = b"l" * 16
OTHER_ROWS = {
    "swimring_states": "int4send(n), 1, '', 1, true, now(), NULL, ''",
    "swimring_records": "repeat('l', 16)::bytea, int4send(n), 'key', NULL, ''",
    "swimring_entries": "int4send(n), 'index 0', 1, now(), 'entry'",
}


@pytest.fixture
def database(postgres):
    return postgres.new_database()


@pytest.mark.parametrize(
    ("keys", "names", "text"),
    [
        (1, 2, "$4 (VALUES ($1::bytea)) (VALUES ($2::text), ($3::text))"),
        (1, 0, "$2 (VALUES ($1::bytea)) unnest($3::text[])"),
        (1, 4, "$2 (VALUES ($1::bytea)) unnest($3::text[])"),
        (2, 1, "$1 unnest($2::bytea[]) unnest($3::text[])"),
    ],
)
def test_only_the_small_tables_of_a_single_key_become_rows(keys, names, text):
    values = {"cluster": "c", "keys": [b"k"] * keys, "names": ["n"] * names}
    bound = bind(":cluster unnest(:keys::bytea[]) unnest(:names::text[])", values, prepare=True)
    assert bound.statement.text.decode() == text
    assert len(bound.parameters) == len(bound.formats) == text.count("$")


async def save_in_each_form(storage, fence):
    [row] = await storage.take([Take(key=KEY, fence=fence)])
    first = 1 if row is None else row.sequence + 1
    for sequence, (edits, indexes, value) in enumerate(product(range(5), range(5), [b"v", None]), first):
        records = [RecordEdit(LIFE, b"place %d" % number, value, None) for number in range(edits)]
        entries = {f"index {number}": b"entry" for number in range(indexes)}
        save = replace(SAVE, fence=fence, sequence=sequence, records=records, entries=entries)
        assert await storage.save([save]) == [True]
        assert await storage.save([replace(save, fence=Fence(0, "earlier"))]) == [False]
    assert await storage.fences([KEY]) == [fence]


@pytest.mark.slow
@pytest.mark.parametrize("statistics", ["SELECT", "VACUUM ANALYZE"])
async def test_each_form_heeds_the_fence_and_its_plan_outlasts_the_growth_of_tables(postgres, database, statistics):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        for table in OTHER_ROWS:
            postgres.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = off)", database=database)
        postgres.execute(statistics, database=database)
        await save_in_each_form(storage, Fence(1, "n1"))
        for table, columns in OTHER_ROWS.items():
            rows = f"SELECT 'c', 'links', {columns} FROM generate_series(1, 10000) n"
            postgres.execute(f"INSERT INTO {table} {rows}", database=database)
        await save_in_each_form(storage, Fence(2, "n1"))
        plans = "SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE '%INSERT%(VALUES%'"
        assert await storage._primary.write(plans, {}) == [(1 + 25,)]  # the take, and the saves
    for table in OTHER_ROWS:
        assert 0 < postgres.rows_read(database, table) < 5_000, table


@pytest.mark.slow
@pytest.mark.parametrize("has_bug", [False, True])
async def test_whole_seconds_arrive_as_seconds(postgres, database, monkeypatch, request, has_bug):
    if has_bug:
        postgres_values._parse.cache_clear()
        request.addfinalizer(postgres_values._parse.cache_clear)
        monkeypatch.setitem(postgres_values._ENCODERS_BY_CAST, "float8", lambda one: postgres_values._encode(one or 0))
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        await storage.save([replace(SAVE, records=[RecordEdit(LIFE, b"place", b"v", 86_400)])])
    lasts = "SELECT ends > now() + interval '23 hours' FROM swimring_records"
    assert postgres.execute(lasts, database=database) == [(not has_bug,)]


@pytest.mark.slow
@pytest.mark.parametrize("deadline", [None, 600])
async def test_a_statement_has_a_limit_unless_its_caller_has_an_earlier_one(postgres, database, monkeypatch, deadline):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        monkeypatch.setattr(postgres_primary, "ANSWER_WITHIN", 0.05)
        with nullcontext() if deadline is None else trio.fail_after(deadline), pytest.raises(StorageError):
            await storage._primary.write("SELECT true FROM pg_sleep(20)", {})
