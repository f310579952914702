"""Reads that need no check of their own, on real servers: a page that brings its fence, and `get_many`."""

from contextlib import ExitStack
from dataclasses import replace

import pytest

from swimring import Request, Service
from swimring.identity import Fence
from swimring.recipes import KeyValue
from swimring.storage import Existing, RecordEdit, Save, Span, open_storage
from swimring.storage.record_interface import PORTION_BYTES
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.mongo_servers import ON_MONGODB
from tests.support.databases.postgres_server import find_pooler

pytestmark = pytest.mark.slow

LIFE = b"1" * 16
SAVE = Save(key=("s", b"k"), fence=Fence(1, "n1"), sequence=1, content=b"", may_insert=True)
ALL = Span(first=b"", end=b"\xff", limit=100)


@pytest.fixture(params=["postgresql", "pgbouncer", pytest.param("mongodb", marks=ON_MONGODB)])
def url(request):
    if request.param == "pgbouncer" and not find_pooler():
        pytest.skip("PgBouncer is not installed")
    server = request.getfixturevalue("mongodb" if request.param == "mongodb" else "postgres")
    database = server.new_database()
    with ExitStack() as stack:
        yield stack.enter_context(server.pooled(database)) if request.param == "pgbouncer" else server.url(database)


async def test_a_node_that_has_lost_keys_to_a_stranger_returns_nothing_old(url):
    app, store = Service("notes"), KeyValue("store", str, durable=True)
    titles = app.own_keys(str, durable=True)
    lines = titles.records("lines", str)

    @app.on("write", once=True)
    async def write(request: Request, text: str) -> None:
        titles.of(request).state = text
        lines.of(request).put(1, text)

    @app.on("read", idempotent=True, shared=True, confirmed=False)  # only the read of the records can notice
    async def read(request: Request) -> list[str]:
        return [titles.of(request).state, *(line.value for line in await lines.of(request).page())]

    old = {f"k{number}": "old" for number in range(40)}
    async with open_nodes(1, app, store, storage=url) as (node,):
        await node.call(write, "k", "old")
        await store.put_many(node, old)
        assert (await node.call(read, "k"), await store.get_many(node, old)) == (["old", "old"], old)
        async with open_nodes(1, app, store, storage=url, name="stranger") as (stranger,):
            await stranger.call(write, "k", "new")
            await store.put_many(stranger, new := {"k7": "new", "k39": "new"})
            assert (await node.call(read, "k"), await store.get_many(node, old)) == (["new", "new"], old | new)


@pytest.mark.parametrize("size", [10, PORTION_BYTES // 3])
async def test_a_page_has_the_records_of_a_portion_and_only_the_fence_of_its_row(postgres, size):
    records = [RecordEdit(LIFE, bytes([number]), bytes([number]) * size) for number in range(1, 9)]
    async with open_storage(postgres.url(postgres.new_database()), cluster="c") as storage:
        await storage.prepare_records()
        await storage.save([replace(SAVE, records=records)])
        for change in {}, {"limit": 8}, {"limit": 2}, {"reverse": True}, {"first": b"\3", "end": b"\5"}:
            items, after = await storage.read_records("s", LIFE, span := replace(ALL, **change))
            wanted = [(item.place, item.value) for item in items]
            assert await storage.read_page(SAVE.key, SAVE.fence, LIFE, span) == (wanted, after, True)
        for key, fence in (SAVE.key, Fence(2, "n1")), (SAVE.key, Fence(1, "n2")), (("s", b"no row"), SAVE.fence):
            assert not (await storage.read_page(key, fence, LIFE, ALL)).has_fence


@pytest.mark.parametrize("is_analyzed", [False, True])
async def test_the_plans_for_small_tables_read_no_more_rows_in_large_ones(postgres, is_analyzed):
    async def add(keys):
        await storage.save([replace(SAVE, key=("s", key), entries={"i": key}) for key in keys])
        await storage.save([replace(SAVE, records=[RecordEdit(LIFE, key, b"value") for key in keys])])

    async def read():
        for reverse in False, True:
            span = replace(ALL, limit=5, reverse=reverse)
            assert len((await storage.read_page(SAVE.key, SAVE.fence, LIFE, span)).records) == 5
            assert len((await storage.read_entries("s", "i", span, Existing())).items) == 5

    database, tables = postgres.new_database(), ["swimring_states", "swimring_records", "swimring_entries"]
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
        for table in tables:
            postgres.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = off)", database=database)
        await add([b"%d" % number for number in range(10)])
        if is_analyzed:
            postgres.execute("VACUUM ANALYZE", database=database)
        await read()
        await add([b"%d" % number for number in range(10, 2000)])
        await read()
    assert max(postgres.rows_read(database, table) for table in tables) < 200
