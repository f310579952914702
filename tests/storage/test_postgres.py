"""PostgreSQL: what happens when the server refuses a node, hangs, crashes or is replaced."""

import enum
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
import trio

from swimring import ConfigError, Request, Service, StorageError
from swimring.identity import Fence
from swimring.storage import Existing, Save, Span, Take, location, open_storage
from swimring.storage.postgres import primary as postgres_primary
from swimring.storage.postgres.storage import SCHEMA
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.postgres_server import PASSWORD
from tests.support.databases.schema_samples import SAMPLES, check_version_1
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.slow

KEY = ("links", b"k")
SAVE = Save(key=KEY, fence=Fence(1, "n1"), sequence=1, content=b"one", may_insert=True)


@pytest.fixture
def database(postgres):
    return postgres.new_database()


@pytest.fixture
def user(postgres, database):
    """A user with a password, who may not create tables."""
    postgres.execute(f"CREATE USER {database} PASSWORD '{PASSWORD}'")
    postgres.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC", database=database)
    return database


async def use(url):
    async with open_storage(url, cluster="c") as storage:
        assert await storage.save([SAVE]) == [True]
        return storage.id


async def test_nodes_that_start_at_once_create_the_tables_once(postgres, database, monkeypatch):
    monkeypatch.setattr(postgres_primary, "LOCK_WAIT", 0)  # no limit, for a busy machine
    async with trio.open_nursery() as nursery:
        for _ in range(6):
            nursery.start_soon(use, postgres.url(database))
    assert postgres.execute("SELECT version FROM swimring_storage", database=database) == [(1,)]


async def test_a_wrong_password_is_refused_at_once_and_not_shown(postgres, database, user):
    with pytest.raises(ConfigError, match="password authentication failed") as caught:
        await use(postgres.url(database, f"{user}:s3cr3t"))
    assert "s3cr3t" not in str(caught.value)


async def test_a_missing_database_is_named(postgres):
    with pytest.raises(ConfigError, match='database "lnks" does not exist'):
        await use(postgres.url("lnks"))


async def test_a_user_without_the_right_to_create_tables_is_told_each_step(postgres, database, user, monkeypatch):
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    url = postgres.url(database, user)
    for hint, remedy in [
        ("permission denied for schema public; an administrator can create the tables", SCHEMA),
        (
            "permission denied for table swimring_storage",
            f"GRANT SELECT ON swimring_storage, swimring_states TO {user}",
        ),
        (
            "GRANT INSERT, UPDATE, DELETE ON swimring_states",
            f"GRANT INSERT, UPDATE, DELETE ON swimring_states TO {user}",
        ),
    ]:
        with pytest.raises(ConfigError, match=hint):
            await use(url)
        postgres.execute(remedy, database=database)
    await use(url)


async def test_a_later_schema_is_refused_by_its_version(postgres, database):
    await use(postgres.url(database))
    postgres.execute("UPDATE swimring_storage SET version = 2", database=database)
    with pytest.raises(ConfigError, match="schema version 2"):
        await use(postgres.url(database))


async def test_a_dump_of_schema_version_1_opens(postgres, database):
    postgres.execute((SAMPLES / "version-1.sql").read_text(), database=database)
    async with open_storage(postgres.url(database), cluster="sample") as storage:
        await check_version_1(storage)


async def test_a_server_that_only_reads_is_not_used(postgres, database, monkeypatch):
    monkeypatch.setattr(location, "OPEN_WITHIN", 0)
    postgres.execute(f"ALTER DATABASE {database} SET default_transaction_read_only = on")
    with pytest.raises(StorageError, match="read-only"):
        await use(postgres.url(database))


async def test_a_starting_node_waits_for_its_server_and_a_running_one_connects_again(postgres, database, caplog):
    # This setting alone would lose the last commits in a crash.
    postgres.execute(f"ALTER DATABASE {database} SET synchronous_commit = off")
    async with open_storage(postgres.url(database), cluster="c") as storage, trio.open_nursery() as nursery:
        await storage.save([SAVE])
        await storage.take([Take(key=KEY, fence=Fence(2, "n2"))])
        postgres.crash()
        try:
            with pytest.raises(StorageError) as caught:
                await storage.save([SAVE])
            nursery.start_soon(use, postgres.url())
        finally:
            await trio.to_thread.run_sync(postgres.start)
        assert not caught.value.maybe_executed
        assert await storage.fences([KEY]) == [Fence(2, "n2")]
    assert "trying again" in caplog.text


async def test_writes_wait_for_the_disk_even_if_the_server_is_set_not_to(postgres, database):
    postgres.execute(f"ALTER DATABASE {database} SET synchronous_commit = off")
    async with open_storage(postgres.url(database), cluster="c") as storage:
        postgres.execute(
            """CREATE TABLE seen (setting text);
            CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN INSERT INTO seen VALUES (current_setting(''synchronous_commit'')); RETURN NULL; END';
            CREATE TRIGGER note AFTER INSERT OR UPDATE ON swimring_states FOR EACH ROW EXECUTE FUNCTION note()""",
            database=database,
        )
        await storage.save([SAVE])
        await storage.take([Take(key=KEY, fence=Fence(2, "n2"))])
    assert postgres.execute("SELECT setting FROM seen", database=database) == [("on",), ("on",)]


async def test_a_deadline_holds_while_the_server_hangs(postgres, database):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        with postgres.paused(database), trio.move_on_after(0.05) as scope:
            await storage.save([SAVE])
        assert scope.cancelled_caught
        assert await storage.save([SAVE]) == [True]


async def test_statements_that_were_given_up_do_not_pile_up_behind_a_lock(postgres, database, monkeypatch):
    monkeypatch.setattr(postgres_primary, "SILENT_AFTER", 0)
    monkeypatch.setattr(postgres_primary, "LOCK_WAIT", 0)  # no limit, so only a cancellation ends a statement

    def find_waiters():
        return set(postgres.execute("SELECT pid FROM pg_locks WHERE NOT granted"))

    async with open_storage(postgres.url(database), cluster="c") as storage:
        with psycopg.connect(postgres.url(database)) as administrator, trio.fail_after(HANGS):
            administrator.execute("LOCK swimring_states")
            seen = set()
            for count in (1, 2, 3):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(storage.save, [SAVE])
                    while len(seen) < count:
                        seen |= await trio.to_thread.run_sync(find_waiters)
                    nursery.cancel_scope.cancel()
            while len(await trio.to_thread.run_sync(find_waiters)) > 1:
                pass
        assert await storage.save([SAVE]) == [True]


async def test_a_save_that_waits_for_a_purge_does_not_bring_the_row_back(postgres, database, monkeypatch):
    monkeypatch.setattr(postgres_primary, "LOCK_WAIT", 0)  # no limit
    async with open_storage(postgres.url(database), cluster="c") as storage, AsyncExitStack() as stack:
        await storage.save([SAVE])
        purging = stack.enter_context(psycopg.connect(postgres.url(database)))
        purging.execute("DELETE FROM swimring_states")

        def commit_when_the_save_waits():
            while not postgres.execute("SELECT pid FROM pg_locks WHERE NOT granted"):
                pass
            purging.commit()

        nursery = await stack.enter_async_context(trio.open_nursery())
        nursery.start_soon(trio.to_thread.run_sync, commit_when_the_save_waits)
        assert await storage.save([replace(SAVE, sequence=2, may_insert=False)]) == [False]


async def test_a_database_that_was_replaced_under_a_node_is_not_used(postgres, database):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        postgres.execute(f"DROP DATABASE {database} WITH (FORCE)")
        postgres.execute(f"CREATE DATABASE {database}")
        await use(postgres.url(database))
        with pytest.raises(StorageError, match="replaced"):
            await storage.fences([KEY])


async def test_a_node_has_two_connections(postgres, database):
    async with open_storage(postgres.url(database), cluster="c") as storage, trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(storage.save, [SAVE])
            nursery.start_soon(storage.take, [Take(key=KEY, fence=SAVE.fence)])
        await storage.fences([KEY])
        assert len(postgres.processes_of(database)) == 2


@pytest.mark.parametrize("table", ["swimring_states", "swimring_records", "swimring_entries", "swimring_storage"])
async def test_row_security_is_an_error_that_names_the_table_and_the_remedy(postgres, database, user, table):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
    postgres.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}", database=database)
    url, span = postgres.url(database, f"{user}:{PASSWORD}"), Span(first=b"", end=b"z", limit=1)
    async with open_storage(url, cluster="c") as storage:
        reads = {
            "swimring_states": lambda: storage.fences([SAVE.key]),
            "swimring_records": lambda: storage.read_records("links", b"life", span),
            "swimring_entries": lambda: storage.read_entries("links", "i", span, Existing()),
        }
        await storage.fences([SAVE.key])  # its plan is prepared before
        postgres.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY", database=database)
        if table in reads:
            with pytest.raises(StorageError, match=f"{table}.*BYPASSRLS"):
                await reads[table]()
    with pytest.raises(ConfigError, match=f"{table}.*BYPASSRLS"):
        await use(url)
    postgres.execute(f"ALTER USER {user} BYPASSRLS")
    await use(url)


@pytest.mark.parametrize("kind", [(enum.StrEnum,), (str, enum.Enum)], ids=["StrEnum", "str and Enum"])
async def test_names_may_be_members_of_an_enum(postgres, database, kind):
    class Name(*kind):
        SERVICE, CLUSTER, NODE, RECORDS, FIELD = "shop", "shops", "n1", "lines", "real"

    app = Service(Name.SERVICE)
    counters = app.own_keys(int, durable=True, find_by=[Name.FIELD])
    lines = counters.records(Name.RECORDS, str)

    @app.on("add", once=True)
    async def add(request: Request) -> int:
        request.own.state += 1
        return lines.of(request).append("tea")

    async with open_nodes(1, app, storage=postgres.url(database), cluster=Name.CLUSTER, name=Name.NODE) as (node,):
        assert await node.call(add, "k") == 1
    query = "SELECT cluster, service, owner FROM swimring_states WHERE service > ''"
    stored = postgres.execute(query, database=database)
    assert stored == [("shops", "shop", "n1")]
    assert postgres.execute("SELECT fields FROM swimring_fields", database=database) == [({"real": 1},)]


def test_the_manual_has_the_statements_that_create_the_tables():
    assert SCHEMA in (Path(__file__).parents[2] / "docs/spec/storage.md").read_text()
