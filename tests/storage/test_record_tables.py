"""The tables of records and indexes in real databases: rights, races, the view, a pooler and fail-over."""

import json
import random
import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import psycopg
import pytest
import trio

from swimring import CallError, ConfigError, Request, Service
from swimring.identity import Fence
from swimring.storage import Existing, RecordEdit, Reindex, Save, Span, open_storage
from swimring.storage.interface import RowsLocked
from swimring.storage.postgres.records import RECORDS_SCHEMA
from swimring.storage.postgres.storage import SCHEMA
from swimring.storage.sql_records import IS_CURRENT
from tests.support.databases.fail_over import WAYS, open_nodes, replicated, switch_over_under_load  # noqa: F401 - a fixture
from tests.support.databases.postgres_server import PASSWORD
from tests.support.state.audited_records import AuditedRecords
from tests.support.state.durable_chats import Chats
from tests.support.state.durable_counters import DurableCounters
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.slow

LIFE, ALL = b"1" * 16, Span(first=b"", end=b"\xff", limit=100)
SAVE = Save(key=("chats", b"k"), fence=Fence(1, "n1"), sequence=1, content=b"one", may_insert=True)


@pytest.fixture
def database(postgres):
    return postgres.new_database()


@pytest.mark.parametrize("table", ["swimring_entries", "swimring_records"])
async def test_the_first_save_during_an_index_build_gives_way_to_other_saves(postgres, database, table):
    blocked = replace(SAVE, entries={"i": b"e"}, records=[RecordEdit(LIFE, b"a", b"1")])
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        with psycopg.connect(postgres.url(database)) as administrator:
            administrator.execute(f"CREATE INDEX ON {table} (key)")
            with pytest.raises(RowsLocked):
                await storage.save([blocked])
            assert await storage.save([replace(SAVE, key=("links", b"k"))]) == [True]
        assert await storage.save([blocked]) == [True]


@pytest.mark.parametrize(
    ("table", "seconds", "keys", "at_least"),
    [
        ("swimring_entries", 1, 30, 30),
        pytest.param("swimring_records", 1, 30, 30, marks=pytest.mark.release),
        pytest.param("swimring_states", 2, 30, 30, marks=pytest.mark.release),
        pytest.param("swimring_entries", 7, 150, 100, marks=pytest.mark.release),
        pytest.param("swimring_entries", 7.5, 5, 5, marks=pytest.mark.release),
    ],
)
async def test_writes_wait_for_an_index_build(postgres, database, table, seconds, keys, at_least):
    @dataclass
    class Post:
        likes: int = 0

    blog = Service("blog")
    posts = blog.own_keys(Post, durable=True, find_by=["likes"])
    fans = posts.records("fans", str)
    answers = []

    @blog.on("like", once=False)
    async def like(request: Request) -> int:
        posts.of(request).state.likes += 1
        fans.of(request).append("ada")
        return posts.of(request).state.likes

    async def like_post(key):
        with suppress(CallError):
            answers.append(await node.call(like, key))

    async with open_nodes(1, blog, storage=postgres.url(database)) as (node,), trio.open_nursery() as nursery:
        await node.call(like, "first")
        with psycopg.connect(postgres.url(database)) as administrator:
            await trio.to_thread.run_sync(administrator.execute, f"CREATE INDEX ON {table} (key)")
            for number in range(keys):
                nursery.start_soon(like_post, str(number))
            await trio.sleep(seconds)  # the server's limit for a lock runs in real time
    assert answers.count(1) == len(answers) >= at_least


@pytest.mark.release
async def test_writes_of_open_keys_outlast_a_lock_of_the_states_for_seven_seconds(postgres, database):
    counters = DurableCounters()
    async with open_nodes(1, counters.service, storage=postgres.url(database)) as (node,):
        await node.call_many(counters.read, list("abc"))
        async with trio.open_nursery() as nursery:
            with psycopg.connect(postgres.url(database)) as administrator:
                await trio.to_thread.run_sync(administrator.execute, "CREATE INDEX ON swimring_states (used)")
                for key in "abc":
                    nursery.start_soon(node.call, counters.add_with_checkpoint, key)  # a call that is not repeated
                await trio.sleep(7)
        assert [await node.call(counters.read, key) for key in "abc"] == [1, 1, 1]


async def test_a_user_without_rights_gets_the_statements_to_run_and_needs_none_for_other_programs(postgres, database):
    for statement in (
        f"CREATE USER {database} PASSWORD '{PASSWORD}'",
        SCHEMA,
        f"GRANT SELECT ON swimring_storage TO {database}",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON swimring_states TO {database}",
        "REVOKE CREATE ON SCHEMA public FROM PUBLIC",
    ):
        postgres.execute(statement, database=database)
    url, chats = postgres.url(database, f"{database}:{PASSWORD}"), Chats()

    async def refusal(service=chats.service):
        with pytest.raises(ConfigError) as caught:
            async with open_nodes(1, service, storage=url):
                pass
        return str(caught.value)

    plain = Service("plain")
    counts = plain.own_keys(int, durable=True)

    @plain.on("count", once=False)
    async def count(request: Request) -> int:
        counts.of(request).state += 1
        return counts.of(request).state

    async with open_nodes(1, plain, storage=url) as (node,):
        assert await node.call(count, "k") == 1
    assert await refusal(Chats(records=False, find_by=()).service) == await refusal()  # once=True needs receipts
    create, _, grant = (await refusal()).partition("with:\n")[2].rpartition("\n")
    postgres.execute(create, database=database)
    assert grant in await refusal()
    postgres.execute(grant, database=database)
    async with open_nodes(1, chats.service, storage=url) as (node,):
        await node.call(chats.name, "k", "ada")
        assert await node.call(chats.say, "k", "a") == 1
        assert [*(await node.find(chats.keys, {"user": "ada"})).states] == ["k"]


def test_the_manual_has_the_tables():
    assert RECORDS_SCHEMA in (Path(__file__).parents[2] / "docs/spec/storage.md").read_text()


async def test_nodes_that_start_at_once_create_the_tables_once(postgres, database):
    async def start():
        async with open_storage(postgres.url(database), cluster="c") as storage:
            await storage.prepare_records()

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(start)


async def test_the_tables_are_created_beside_the_states_and_not_in_the_schema_of_one_user(postgres, database):
    postgres.execute(SCHEMA, database=database)
    postgres.execute("CREATE SCHEMA AUTHORIZATION CURRENT_USER", database=database)
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
    with psycopg.connect(postgres.url(database)) as connection:
        found = connection.execute("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename LIKE 'swimring%'")
        assert found.fetchall() == [("public",)]


async def behind_a_transaction(postgres, database, statements, write):
    """Return the result of ``write``, which waits for a transaction with ``statements`` that is committed meanwhile."""
    results = []

    async def run():
        results.append(await write())

    with psycopg.connect(postgres.url(database)) as other, pytest.MonkeyPatch.context() as patch:
        patch.setattr("swimring.storage.postgres.primary.LOCK_WAIT", 0)  # no limit, for a busy machine
        other.execute(statements)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            while not other.execute("SELECT FROM pg_locks WHERE NOT granted").fetchall():  # noqa: ASYNC110 - no event
                await trio.sleep(0.002)
            other.commit()
    return results[0]


async def test_a_save_that_would_miss_the_record_of_an_earlier_one_in_its_delete_is_refused(postgres, database):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        await storage.save([SAVE])
        earlier = f"""UPDATE swimring_states SET sequence = 2;
            INSERT INTO swimring_records VALUES ('c', 'chats', '{LIFE.decode()}', 'a', 'k', NULL, 'v')"""
        later = replace(SAVE, sequence=3, records=[RecordEdit(LIFE, b"a", None)])
        (is_saved,) = await behind_a_transaction(postgres, database, earlier, lambda: storage.save([later]))
        assert (is_saved, len((await storage.read_records("chats", LIFE, ALL)).items)) == (False, 1)


async def test_a_pass_does_not_replace_the_entry_of_a_save_that_is_committed_meanwhile(postgres, database):
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        await storage.save([replace(SAVE, entries={"i": b"1"})])
        later = "UPDATE swimring_states SET sequence = 2; UPDATE swimring_entries SET sequence = 2, entry = '2'"
        write = [Reindex(SAVE.key, 1, {"i": b"1"})]
        await behind_a_transaction(postgres, database, later, lambda: storage.write_entries(write))
        (item,) = (await storage.read_entries("chats", "i", ALL, Existing())).items
        assert (item.place, item.value) == (b"2", b"one")


async def test_a_pass_does_not_drop_the_entry_of_a_save_that_is_committed_meanwhile(postgres, database):
    """The statement waits for an advisory lock after it has taken its snapshot, in which the entry is stale."""
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        await storage.save([replace(SAVE, entries={"i": b"1"})])
        await storage.save([replace(SAVE, sequence=2)])
        later = """SELECT pg_advisory_xact_lock(1);
            UPDATE swimring_states SET sequence = 3; UPDATE swimring_entries SET sequence = 3"""
        stale = "(SELECT pg_advisory_xact_lock(1) IS NOT NULL)"
        stale += f" AND NOT EXISTS (SELECT FROM swimring_states s WHERE {IS_CURRENT})"
        await behind_a_transaction(postgres, database, later, lambda: storage._delete_entries(stale, {}))
    assert postgres.execute("SELECT sequence FROM swimring_entries", database=database) == [(3,)]


@dataclass
class Order:
    customer: str = ""
    total: Decimal = Decimal(0)
    placed: datetime | None = None
    is_paid: bool = False


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
async def test_the_view_has_the_fields_of_the_current_states_as_json(kind, request, tmp_path):
    app = Service("orders")
    app.own_keys(Order, durable=True, find_by=[("customer", "placed"), ("is_paid", "total")])

    @app.on("put", once=False)
    async def put(request: Request, order: Order | None) -> None:
        request.own.state = order or Order()
        await (request.own.checkpoint() if order else request.own.delete())

    where = tmp_path / "orders.sqlite"
    if kind == "postgresql":
        postgres, database = request.getfixturevalue("postgres"), request.getfixturevalue("database")
        where = postgres.url(database)
    placed = datetime(2030, 1, 1, tzinfo=UTC)
    async with open_nodes(1, app, storage=where) as (node,):
        await node.call(put, "zoë", Order('Zoë "\N{BANANA}"', Decimal("9.90"), placed, is_paid=True))
        await node.call(put, b"\xff\0", Order("\0" + "x" * 100_000, Decimal("1e6000")))
        for order in (Order("deleted"), None):
            await node.call(put, "deleted", order)
    query = "SELECT key, fields FROM swimring_fields WHERE service = 'orders' ORDER BY key"
    if kind == "postgresql":
        rows = dict(postgres.execute(query, database=database))
    else:
        with closing(sqlite3.connect(where)) as connection:
            rows = {key: json.loads(fields) for key, fields in connection.execute(query)}
    assert [*rows] == ["\\xff\ufffd", "zoë"]
    assert datetime.fromisoformat(rows["zoë"].pop("placed")) == placed
    assert rows["zoë"] == {"customer": 'Zoë "\N{BANANA}"', "is_paid": True, "total": 9.9}


async def test_records_and_searches_work_behind_a_pooler(postgres, database):
    audited = AuditedRecords()
    with postgres.pooled(database) as url:
        async with open_nodes(2, audited.service, storage=url) as nodes:
            for number in range(40):
                await audited.call(nodes[number % 2], number, random.Random(number))
            await audited.check_end(nodes[0])
    assert audited.findings == []


@pytest.mark.parametrize("way", all_but_first(pytest.mark.release, WAYS))
async def test_no_record_is_lost_and_no_search_is_stale_through_a_switch_over(replicated, way):  # noqa: F811
    audited = AuditedRecords()

    async def work(node, number):
        try:
            await audited.call(node, number, random.Random(number))
        except CallError:
            return False

    async with open_nodes(3, audited.service, storage=replicated.url) as nodes:
        await audited.search(nodes[0])
        await switch_over_under_load(replicated, way, nodes, work, callers=6, rounds=10)
        await audited.check_end(nodes[1])
    assert (audited.findings, audited.searches > 4) == ([], True)
