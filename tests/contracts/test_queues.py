"""Consumers and ``keep=`` keep their rules on SQLite, PostgreSQL and MongoDB, also when a new node takes over."""

from functools import partial
from itertools import count

import pytest
import trio

from swimring import Later
from swimring.client import connect_blocking
from swimring.ownership.queues import retention
from swimring.state import span_of
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.mongo_servers import ON_MONGODB
from tests.support.state.queues import Queue, do_nothing

pytestmark = pytest.mark.slow

_clusters = count()


@pytest.fixture(params=["sqlite", "postgresql", pytest.param("mongodb", marks=ON_MONGODB)])
def open_node_of(request, tmp_path):
    where = tmp_path / "queue.sqlite"
    if request.param != "sqlite":
        where = request.getfixturevalue("postgres" if request.param == "postgresql" else "mongodb").url()
    cluster, names = f"queues{next(_clusters)}", count()
    return lambda queue: open_nodes(1, queue.app, storage=where, cluster=cluster, name=f"n{next(names)}")


@pytest.mark.parametrize("batch", [False, True])
async def test_a_new_node_consumes_what_waits_in_order_and_once(open_node_of, batch):
    is_held, has_ended, stopped = True, trio.Event(), trio.Event()
    deleted = [3, 150, 200]
    expected = [number for number in range(1, 231) if number not in deleted]

    async def work(queue, request, due):
        values = [record.value for record in (due if batch else [due])]
        if is_held and values[-1] > 120:
            stopped.set()
            raise Later(after=0.2)
        if not batch and values[0] % 10:
            return
        await request.node.call(queue.count, "called", values)
        async with due.finish():
            request.own.state.extend(values)
            if 50 in values and queue.seen[-1][1] == 1:
                raise ValueError("undone")
        if values[-1] == expected[-1]:
            has_ended.set()

    def fill(_, jobs):
        for number in range(1, 231):
            jobs.append(number)
        for number in deleted:
            jobs.delete(number)

    queue = Queue(work, batch=batch, retry=[0.01], keep=3600)
    async with open_node_of(queue) as (node,):
        await queue.run(node, fill)
        await stopped.wait()
    is_held = False
    async with open_node_of(queue) as (node,):
        await has_ended.wait()
        assert [*dict(queue.seen)] == await node.call(queue.ids, "k") == expected
        counted = [value for value in expected if batch or value % 10 == 0]
        assert await node.call(queue.state, "k") == await node.call(queue.state, "called") == counted
        assert await node.call(queue.waiting, "k") == 0


async def test_backlogs_are_listed_by_prefix_without_opening_their_keys(open_node_of):
    async def put_off(queue, request, record):
        raise Later(after=3600)

    def list_from_a_client(node):
        with connect_blocking(node.me.address, cluster=node.cluster) as mesh:
            return [(each.key, each.count, each.status) for each in mesh.backlogs(queue.jobs, prefix="a/")]

    queue = Queue(put_off, keep=3600)
    async with open_node_of(queue) as (node,):
        for key in "a/2", b"a/\xff", "a0", "a/empty":
            await queue.run(node, lambda _, jobs: jobs.pause(), key)
        for key, values in ("a/1", [1]), ("a/2", [1, 2]), (b"a/\xff", [1, 2, 3]), ("a0", [1]):
            await node.call(queue.add, key, values)
        await node.call(queue.count, "a/idle", [1])
        while not [each async for each in node.backlogs(queue.jobs, prefix="a/1") if each.status == "later"]:
            pass  # each query waits for the database, and so does the commit of that `Later`
    async with open_node_of(queue) as (node,):
        listed = await trio.to_thread.run_sync(list_from_a_client, node)
        assert listed == [("a/1", 1, "later"), ("a/2", 2, "paused"), (b"a/\xff", 3, "paused")]
        assert node.ownership_statistics().scopes == 0


async def read_rows(stored, own, _):
    records, _ = own.open_records()
    stored[:], _ = await records.read("jobs", span_of("jobs", limit=1), lambda: records.acknowledged)


async def test_a_lower_time_hides_and_removes_the_stored_records(open_node_of, monkeypatch):
    monkeypatch.setattr(retention, "STAYS_FOR", 0.0)
    monkeypatch.setattr(retention, "_LEAST_PAUSE", 0.05)
    lasting, brief, endless = Queue(keep=3600), Queue(keep=0), Queue()
    stored = [None]

    async with open_node_of(lasting) as (node,):
        await node.call(lasting.add, "k", [*range(1_200)])
        assert len(await node.call(lasting.ids, "k")) == 1_000
    async with open_node_of(brief) as (node,):
        assert await node.call(brief.ids, "k") == []
        await node.call(brief.count, "k", [1])
        while stored:  # each call is a turn, so the turns of the removal come between them
            await brief.run(node, partial(read_rows, stored))
    async with open_node_of(endless) as (node,):
        assert await node.call(endless.ids, "k") == []


async def test_the_finished_records_of_keep_0_are_removed_without_their_stamps(open_node_of, monkeypatch):
    monkeypatch.setattr(retention, "STAYS_FOR", 0.0)
    monkeypatch.setattr(retention, "_LEAST_PAUSE", 0.05)
    monkeypatch.setattr(retention, "_AT_ONCE", 7)
    queue, stored = Queue(do_nothing, keep=0), [None]
    async with open_node_of(queue) as (node,):
        await queue.run(node, lambda _, jobs: ([jobs.append(0) for _ in range(30)], jobs.delete(8), jobs.delete(20)))
        while stored:
            await queue.run(node, partial(read_rows, stored))
    assert len(queue.seen) == 28
