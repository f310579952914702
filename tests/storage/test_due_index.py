"""A scan for due or deleted rows costs what it finds, also in tables that release 0.3 has created."""

# ruff: noqa: ASYNC110 - the server has no events
import logging
import math
import sqlite3
from contextlib import AsyncExitStack, ExitStack, closing

import psycopg
import pytest
import trio

from swimring.identity import Fence
from swimring.storage import Due, Ended, Save, open_storage, sql
from swimring.storage.postgres.storage import build_index
from swimring.storage.sql import DELETED_INDEX, DUE_INDEX
from swimring.storage.sqlite.storage import SqliteStorage
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.postgres_server import PASSWORD, find_pooler
from tests.support.databases.schema_samples import SAMPLES
from tests.support.state.durable_counters import DurableCounters
from tests.support.state.queues import Queue, do_nothing
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.slow

DUE = Due(within=30, in_any_order=True)
NUMBERS = "WITH RECURSIVE numbers (number) AS (SELECT 1 UNION ALL SELECT number + 1 FROM numbers WHERE number < 20000)"


async def due_keys(storage):
    pages = [await storage.scan("counter", DUE, limit=2)]
    while pages[-1].after is not None:
        pages.append(await storage.scan("counter", DUE, after=pages[-1].after, limit=2))
    return sorted(int(row.key[1]) for page in pages for row in page.rows)


@pytest.fixture
def old_file(tmp_path):
    """A file of release 0.3 with many reminders, of which five are due."""
    (path := tmp_path / "old.sqlite").write_bytes((SAMPLES / "version-1.sqlite").read_bytes())
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(
            f"""{NUMBERS} INSERT INTO swimring_states SELECT 'c', 'counter', CAST(CAST(number AS TEXT) AS BLOB),
            1, 'n1', 1, 1, 0, iif(number <= 5, 0, 1e11), x'' FROM numbers"""
        )
    return path


@pytest.fixture
def old_database(postgres):
    """The same in PostgreSQL."""
    database = postgres.new_database()
    postgres.execute((SAMPLES / "version-1.sql").read_text(), database=database)
    postgres.execute(
        f"""{NUMBERS} INSERT INTO swimring_states SELECT 'c', 'counter', number::text::bytea,
        1, 'n1', 1, true, now(), now() + (number > 5)::int * interval '30 days', '' FROM numbers""",
        database=database,
    )
    return database


async def test_sqlite_gets_the_index_and_then_takes_few_steps(old_file):
    async with open_storage(old_file, cluster="c") as storage:
        steps = []
        storage._reader.set_progress_handler(lambda: steps.append(100), 100)
        assert await due_keys(storage) == [1, 2, 3, 4, 5]
        assert sum(steps) < 2_000


async def test_an_idle_node_reads_no_reminder_that_is_not_due(old_file):
    scanned, steps = trio.Event(), []
    with closing(sqlite3.connect(old_file)) as database, database:
        database.execute("DELETE FROM swimring_states WHERE due = 0")

    class Watched(SqliteStorage):
        async def scan(self, service, selection, **options):
            self._reader.set_progress_handler(lambda: steps.append(100), 100)
            page = await super().scan(service, selection, **options)
            if isinstance(selection, Due) and page.after is None:
                scanned.set()
            return page

    async with open_nodes(1, DurableCounters().service, storage=Watched(old_file, cluster="c")):
        await scanned.wait()
    assert sum(steps) < 2_000


@pytest.mark.slow
@pytest.mark.parametrize("was_interrupted", [False, True])
async def test_postgresql_gets_the_index_from_one_of_its_nodes_and_then_reads_few_rows(
    postgres, old_database, was_interrupted, caplog
):
    async def scan_until_indexed():
        async with open_storage(postgres.url(old_database), cluster="c") as storage:
            while "created the index" not in caplog.text:
                assert await due_keys(storage) == [1, 2, 3, 4, 5]
                await trio.sleep(0.05)

    caplog.set_level(logging.INFO, "swimring.storage")
    if was_interrupted:
        postgres.execute(
            """CREATE INDEX swimring_states_due_at ON swimring_states (due);
            UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'swimring_states_due_at'::regclass""",
            database=old_database,
        )
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(scan_until_indexed)
    assert [record.levelname for record in caplog.records] == ["INFO"]
    before = postgres.rows_read(old_database)
    async with open_storage(postgres.url(old_database), cluster="c") as storage:
        assert await due_keys(storage) == [1, 2, 3, 4, 5]
    assert postgres.rows_read(old_database) - before < 50


@pytest.mark.slow
@pytest.mark.skipif(find_pooler() is None, reason="PgBouncer is not installed: apt-get install pgbouncer")
def test_a_build_behind_pgbouncer_leaves_no_lock_that_would_silence_later_ones(postgres, old_database, caplog):
    caplog.set_level(logging.INFO, "swimring.storage")
    postgres.execute(f"ALTER DATABASE {old_database} SET default_transaction_isolation = 'repeatable read'")
    with postgres.pooled(old_database) as url:
        with ExitStack() as stack:
            for _ in range(5):  # fills the pool, so that each statement of the build gets another session
                stack.enter_context(psycopg.connect(url)).execute("SELECT 1")
        build_index("pooled", DUE_INDEX, {"conninfo": url})
        assert [record.event for record in caplog.records] == ["storage.indexed"]
        with psycopg.connect(postgres.url(old_database)) as direct:
            ours = "database = (SELECT oid FROM pg_database WHERE datname = current_database())"
            assert direct.execute(f"SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND {ours}").fetchall() == []


def run_logged_steps(postgres, database, record):
    with psycopg.connect(postgres.url(database), autocommit=True) as owner:
        for step in record.message.partition("one by one: ")[2].split("; "):
            owner.execute(step)


async def test_without_the_right_to_add_the_index_the_node_names_it_and_scans_without_it(
    postgres, old_database, caplog
):
    postgres.execute(
        f"""CREATE USER {old_database} PASSWORD '{PASSWORD}'; GRANT SELECT ON swimring_storage TO {old_database};
        GRANT SELECT, INSERT, UPDATE, DELETE ON swimring_states TO {old_database}""",
        database=old_database,
    )
    async with open_storage(postgres.url(old_database, f"{old_database}:{PASSWORD}"), cluster="c") as storage:
        while not caplog.records:
            assert await due_keys(storage) == [1, 2, 3, 4, 5]
            await trio.sleep(0.05)
        run_logged_steps(postgres, old_database, caplog.records[0])
        assert await storage._has_index(DUE_INDEX)


async def test_a_build_outlasts_the_time_limits_of_a_provider(postgres, old_database):
    url = postgres.url(old_database)
    with psycopg.connect(url) as writer:
        writer.execute("LOCK swimring_states IN ROW EXCLUSIVE MODE")  # the build waits for this transaction
        for limit in ("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout"):
            postgres.execute(f"ALTER DATABASE {old_database} SET {limit} = '500 ms'")
        has_waited = """SELECT count(*) > 0 FROM pg_stat_activity
            WHERE query LIKE 'CREATE INDEX%' AND state = 'active' AND query_start < now() - interval '0.8 s'"""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, build_index, "limited", DUE_INDEX, {"conninfo": url})
            with trio.fail_after(HANGS):
                while postgres.execute(has_waited) != [(True,)]:
                    await trio.sleep(0.05)
            writer.commit()
    postgres.execute(f"ALTER DATABASE {old_database} RESET ALL")
    async with open_storage(url, cluster="c") as storage:
        assert await storage._has_index(DUE_INDEX)


def test_a_build_outlasts_the_limit_for_idle_transactions_if_its_node_stalls_after_each_statement(
    postgres, old_database, caplog
):
    class Stalling(psycopg.Cursor):
        def execute(self, *arguments, **options):
            super().execute(*arguments, **options)
            postgres.execute("SELECT pg_sleep(0.05)")
            return self

    caplog.set_level(logging.INFO, "swimring.storage")
    postgres.execute(f"ALTER DATABASE {old_database} SET idle_in_transaction_session_timeout = '1 ms'")
    build_index("limited", DUE_INDEX, {"conninfo": postgres.url(old_database), "cursor_factory": Stalling})
    assert [record.event for record in caplog.records] == ["storage.indexed"]


@pytest.mark.parametrize("remedy", ["the logged statements", "the next attempt"])
async def test_a_build_that_was_cancelled_is_mended(postgres, old_database, caplog, monkeypatch, remedy):
    monkeypatch.setattr(sql, "_BUILD_AGAIN_AFTER", 0.01 if remedy == "the next attempt" else math.inf)
    building = "FROM pg_stat_activity WHERE query LIKE 'CREATE INDEX%' AND wait_event = 'virtualxid'"
    async with open_storage(postgres.url(old_database), cluster="c") as storage:
        with psycopg.connect(postgres.url(old_database)) as writer:
            writer.execute("LOCK swimring_states IN ROW EXCLUSIVE MODE")
            assert not await storage._has_index(DUE_INDEX)
            await trio.to_thread.run_sync(postgres.wait_until, f"SELECT true {building}")
            postgres.execute(f"SELECT pg_cancel_backend(pid) {building}")
            while not caplog.records:
                await trio.sleep(0.02)
        if remedy == "the logged statements":
            run_logged_steps(postgres, old_database, caplog.records[0])
        with trio.fail_after(HANGS):
            while not await storage._has_index(DUE_INDEX):
                await trio.sleep(0.05)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
async def test_a_scan_for_deleted_rows_gets_its_index_and_reads_no_others(kind, request):
    deleted = Save(key=("counter", b"z"), fence=Fence(1, "n1"), sequence=1, content=b"", exists=False, may_insert=True)
    if kind == "sqlite":
        where = request.getfixturevalue("old_file")
    else:
        postgres, database = request.getfixturevalue("postgres"), request.getfixturevalue("old_database")
        where = postgres.url(database)
    async with open_storage(where, cluster="c") as storage:
        await storage.save([deleted])
        while not await storage._has_index(DELETED_INDEX):
            await trio.sleep(0.05)
    steps, before = [], 0 if kind == "sqlite" else postgres.rows_read(database)
    async with open_storage(where, cluster="c") as storage:
        if kind == "sqlite":
            storage._reader.set_progress_handler(lambda: steps.append(10), 10)
        page = await storage.scan("counter", Ended(deleted_for=0), contents=True)
    assert ([row.key for row in page.rows], page.after) == ([deleted.key], None)
    assert (sum(steps) if kind == "sqlite" else postgres.rows_read(database) - before) < 1_000


@pytest.mark.release
async def test_a_query_for_backlogs_takes_no_longer_among_many_idle_keys(postgres):
    queue = Queue(do_nothing)
    copy_idle = """INSERT INTO swimring_states SELECT cluster, service, convert_to(number || '/idle', 'UTF8'), fence,
        owner, sequence, present, used, due, content FROM swimring_states, generate_series(2, %s) AS number
        WHERE key = 'idle'"""

    async def fill(keys):
        database = postgres.new_database()
        (node,) = await stack.enter_async_context(open_nodes(1, queue.app, storage=postgres.url(database), paused=True))
        await node.call(queue.count, "idle", [1])
        await node.call_many(queue.add, [f"{number}/busy" for number in range(100)], [1, 2])
        postgres.execute(copy_idle, [keys - 100], database=database)
        postgres.execute("ANALYZE", database=database)
        return node

    async def seconds_of(node):
        began = trio.current_time()
        assert len([each async for each in node.backlogs(queue.jobs)]) == 100
        return trio.current_time() - began

    async with AsyncExitStack() as stack:
        small, large = await fill(1_000), await fill(100_000)
        times = [(await seconds_of(small), await seconds_of(large)) for _ in range(20)]
    among_few, among_many = map(min, zip(*times, strict=True))
    print(f"{among_few * 1e3:.1f} ms among 1,000 keys, {among_many * 1e3:.1f} ms among 100,000")  # noqa: T201 - the figure
    assert among_many <= 2 * among_few
