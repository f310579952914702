"""A primary of PostgreSQL is lost, and its synchronous standby takes over."""

import random
from contextlib import nullcontext, suppress
from dataclasses import replace

import pytest
import trio

from swimring import CallError, StorageError
from swimring.identity import Fence
from swimring.storage import Existing, Save, Span, Take, open_storage
from swimring.storage.postgres import primary as postgres_primary
from swimring.storage.postgres.connection import Connection
from swimring.testing import CounterModel, check_linearizable, operation, record_operations
from tests.support.databases import tallies
from tests.support.databases.fail_over import WAYS, open_nodes, replicated, switch_over_under_load  # noqa: F401 - a fixture
from tests.support.databases.postgres_server import PASSWORD, find_pooler
from tests.support.state.durable_counters import DurableCounters
from tests.support.suite.tiers import all_but_first

# ruff: noqa: F811 - the fixture
pytestmark = pytest.mark.slow

KEY = ("links", b"k")
SAVE = Save(key=KEY, fence=Fence(1, "n1"), sequence=1, content=b"one", may_insert=True)


@pytest.mark.parametrize("way", WAYS)
async def test_calls_go_on_and_are_linearizable_through_a_switch_over(replicated, way, record_property):
    counters, keys = DurableCounters(idle=0.2), set()  # keys close and open all the time, which reads their rows

    async def work(node, number):
        rng = random.Random(number)
        keys.add(key := f"hot{rng.randrange(4)}" if rng.random() < 0.6 else f"cold{rng.randrange(40)}")
        is_write = rng.random() < 0.5
        try:
            with operation("add", key, 1) if is_write else operation("read", key) as call:
                call.result = await node.call(counters.add if is_write else counters.read, key)
        except CallError:
            return False

    async with open_nodes(3, counters.service, storage=replicated.url) as nodes:
        with record_operations() as history:
            record_property("pause", await switch_over_under_load(replicated, way, nodes, work))
            for key in keys:
                with operation("read", key) as call:
                    call.result = await nodes[0].call(counters.read, key)
    check_linearizable(history, CounterModel)
    assert all(call.ended < float("inf") for call in history), "each call is repeated until it has its answer"


@pytest.mark.parametrize("is_pooled", all_but_first(pytest.mark.release, [False, True]), ids=["direct", "pooled"])
@pytest.mark.parametrize("way", ["crash", "read-only"])
async def test_records_and_searches_in_pipelines_are_linearizable_through_a_switch_over(
    replicated, monkeypatch, way, is_pooled
):
    async def work(node, number):
        rng = random.Random(number)
        try:
            await tallies.call(node, rng.choice(["add", "records", "search"]), rng.choice(keys))
        except CallError:
            return False

    async def note_length(connection, reads, read_many=Connection.read_many, **options):
        answers = await read_many(connection, reads, **options)
        lengths.add(len(answers))
        return answers

    if is_pooled and not find_pooler():
        pytest.skip("PgBouncer is not installed")
    keys, lengths = "abcdefghijkl", set()
    monkeypatch.setattr(Connection, "pipeline_length", 32)
    monkeypatch.setattr(Connection, "read_many", note_length)
    with replicated.pooled() if is_pooled else nullcontext(replicated.url) as url, record_operations() as history:
        async with open_nodes(2, tallies.app, storage=url) as nodes:
            await switch_over_under_load(replicated, way, nodes, work, callers=24, rounds=8)
            for key in keys:
                await tallies.call(nodes[0], "records", key)
    check_linearizable(history, CounterModel)
    assert max(lengths) > 1


async def test_no_read_comes_from_an_old_primary_that_stays_up(replicated):
    async with open_storage(replicated.url, cluster="c") as writing, open_storage(replicated.url, cluster="c") as idle:
        await writing.save([SAVE])
        assert await idle.fences([KEY]) == [SAVE.fence]
        await replicated.switch_over("read-only")
        with pytest.raises(StorageError, match="read-only") as caught:
            await writing.save([replace(SAVE, sequence=2, content=b"two")])
        assert not caught.value.maybe_executed
        await writing.save([replace(SAVE, sequence=2, content=b"two")])
        (row,) = await writing.take([Take(key=KEY, fence=Fence(2, "n2"))])
        assert (row.fence, row.content) == (Fence(2, "n2"), b"two")
        with pytest.raises(StorageError, match="read-only"):  # it has sent no write that could have failed
            await idle.fences([KEY])
        assert await idle.fences([KEY]) == [Fence(2, "n2")]


@pytest.mark.parametrize("messages", ["notice", "error"])
async def test_a_write_whose_wait_for_the_standby_is_cancelled_is_not_acknowledged(replicated, messages):
    replicated.primary.configure("client_min_messages", messages)
    primary, waiting = replicated.primary, "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

    def cancel_the_wait():
        primary.wait_until(f"SELECT true {waiting}")
        primary.execute(f"SELECT pg_cancel_backend(pid) {waiting}")

    async with open_storage(replicated.url, cluster="c") as storage, trio.open_nursery() as nursery:
        replicated.standby.freeze()
        nursery.start_soon(trio.to_thread.run_sync, cancel_the_wait)
        with pytest.raises(StorageError, match="synchronous standby") as caught:
            await storage.save([SAVE])
    assert caught.value.maybe_executed


# ---------------------------------------------------------------------------------------- reads that no write precedes

RESERVED = replace(SAVE, due_in=30, entries={"i": b"k"})
ALL = Span(first=b"", end=b"z", limit=10)


async def find(storage):
    return (await storage.read_entries("links", "i", ALL, Existing())).items[0].value


async def scan(storage):
    return (await storage.scan("links", Existing(), contents=True)).rows[0].content


async def read_reserved_row(storage):
    return (await storage.take([Take(key=KEY, fence=Fence(2, "n2"), unless_due_later=True)]))[0].content


READS = (find, scan, read_reserved_row)


@pytest.mark.parametrize("bug", [None, "no barrier"])
async def test_a_fail_over_takes_back_no_read(replicated, monkeypatch, bug):
    if bug:
        monkeypatch.setattr(postgres_primary, "_BARRIER", "SELECT true")
    primary, standby, seen = replicated.primary, replicated.standby, []

    def cancel_waits():
        primary.wait_until(
            "SELECT count(pg_cancel_backend(pid)) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        )

    async def outcome(work, *, waits):
        async with trio.open_nursery() as nursery:
            if waits:
                nursery.start_soon(trio.to_thread.run_sync, cancel_waits)
            with suppress(StorageError):
                return await work
        return None

    async with open_storage(replicated.url, cluster="c") as storage:
        await storage.prepare_records()
        await storage.save([RESERVED])
        assert [await read(storage) for read in READS] == [b"one"] * 3
        standby.configure("primary_conninfo", "")
        primary.wait_until("SELECT count(*) = 0 FROM pg_stat_replication")
        assert await outcome(storage.save([replace(RESERVED, sequence=2, content=b"two")]), waits=True) is None
        seen = [await outcome(read(storage), waits=not bug) for read in READS]
        assert await storage.fences([KEY]) == [SAVE.fence], "the checks of open keys go on"
        assert await scan(storage.read_only()) == b"two", "so does an export, with its warning"
    await replicated.switch_over("crash")
    async with open_storage(replicated.url, cluster="c") as storage:
        assert [await read(storage) for read in READS] == [b"one"] * 3
    assert seen == [b"two" if bug else None] * 3


async def test_a_read_fails_if_its_server_is_lost_before_the_standby_has_confirmed_it(replicated, monkeypatch):
    wait = postgres_primary.Primary._wait_for_standby

    async def switch_first(primary, reader):
        await replicated.switch_over("crash")
        await wait(primary, reader)

    async with open_storage(replicated.url, cluster="c") as storage:
        await storage.save([SAVE])
        monkeypatch.setattr(postgres_primary.Primary, "_wait_for_standby", switch_first)
        with pytest.raises(StorageError, match="lost during a read"):
            await scan(storage)


async def test_a_user_that_may_not_write_a_message_gets_the_grant_once_and_its_reads(replicated, caplog, monkeypatch):
    primary = replicated.primary
    async with open_storage(replicated.url, cluster="c") as storage:
        await storage.save([SAVE])
    primary.execute(
        f"""CREATE USER shop PASSWORD '{PASSWORD}'; GRANT ALL ON ALL TABLES IN SCHEMA public TO shop;
        DO $$ BEGIN EXECUTE (SELECT 'REVOKE ALL ON FUNCTION ' || string_agg(oid::regprocedure::text, ', ')
            || ' FROM PUBLIC' FROM pg_proc WHERE proname = 'pg_logical_emit_message'); END $$"""
    )
    caplog.clear()
    monkeypatch.setattr(postgres_primary, "_BARRIER_AGAIN_AFTER", 0)
    async with open_storage(primary.url(user=f"shop:{PASSWORD}"), cluster="c") as storage:
        assert [await scan(storage), await scan(storage)] == [b"one"] * 2
        (record,) = caplog.records
        primary.execute(record.message.partition("Run: ")[2])
        refused_at = storage._primary._barrier_refused_at
        assert (await scan(storage), storage._primary._barrier_refused_at) == (b"one", refused_at)


async def test_only_a_take_that_its_own_condition_has_refused_waits_for_the_standby(replicated, monkeypatch):
    async def note(_primary, _reader):
        waited_for.append(due_in)

    waited_for, other = [], ("links", b"other")
    takes = [Take(key=KEY, fence=Fence(2, "n2"), unless_due_later=True), Take(key=other, fence=Fence(3, "n2"))]
    monkeypatch.setattr(postgres_primary.Primary, "_wait_for_standby", note)
    for due_in in (None, 30):
        async with open_storage(replicated.url, cluster=f"c{due_in}") as storage:
            await storage.save([replace(SAVE, due_in=due_in), replace(SAVE, key=other)])
            await storage.take(takes)
    assert waited_for == [30]
