"""``keep=``: the time of the running program decides when a record is hidden, and its key then removes it."""

import json
import math

import pytest
import trio

from swimring import ConfigError, Later, Service
from swimring.admin.inspection.state_file import read_line, to_document
from swimring.admin.inspection.state_records import ExportedKey, ImportedKey
from swimring.ownership.durable import record_transfer
from swimring.ownership.queues import retention
from tests.support.state.queues import Queue, do_nothing, note_in_finish, stored_ids


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(retention, "STAYS_FOR", 5.0)
    monkeypatch.setattr(retention, "_LEAST_PAUSE", 2.0)
    monkeypatch.setattr(retention, "_AT_ONCE", 7)


@pytest.mark.parametrize("keep", [-1, math.nan, "soon", 3601, math.inf])
def test_a_wrong_time_is_refused(keep):
    keys = Service("queue").own_keys(int, durable=True, forget_after=3600)
    keys.records("log", int, keep=3600)
    with pytest.raises(ConfigError, match="keep"):
        keys.records("jobs", int, keep=keep)


async def test_the_time_counts_from_the_last_write_and_ends_with_the_rows(cluster):
    queue = Queue(keep=20)
    node = await queue.start(cluster)
    await node.call(queue.add, "k", [0] * 30)
    await trio.sleep(10)
    await queue.run(node, lambda _, jobs: [jobs.put(name, 0) for name in (2, "text")])
    await trio.sleep(9.9)
    assert len(await node.call(queue.ids, "k")) == 31
    await trio.sleep(0.2)
    assert await node.call(queue.ids, "k") == [2, "text"]
    await trio.sleep(15)
    assert stored_ids(cluster) == 0
    (row,) = [row for key, row in cluster.database.rows.items() if key == ("queue", b"k")]
    assert row.due_in is None


async def test_no_read_shows_an_expired_record_that_is_still_stored(cluster):
    queue = Queue(keep=1)
    node = await queue.start(cluster)
    await node.call(queue.add, "k", [0] * 1500)
    await trio.sleep(1.1)
    await node.call(queue.add, "k", [7, 8, 9])
    found = []

    async def read(_, jobs):
        found.extend([await jobs.get(1), await jobs.get_many([5, 1502]), len(await jobs.page(reverse=True))])

    @queue.app.on("first", idempotent=True, shared=True)
    async def first(request) -> int:
        return (await anext(queue.jobs.of(request).follow())).id

    await queue.run(node, read)
    assert found == [None, {1502: 8}, 3]
    assert await node.call(queue.ids, "k", 2) == [1501, 1502]
    assert await node.call(first, "k") == 1501
    assert stored_ids(cluster) == 1503


@pytest.mark.parametrize("keep", [0, 10])
async def test_with_a_consumer_the_time_begins_when_the_record_is_finished(cluster, keep):
    async def work(queue, request, record):
        if queue.seen[-2:] == [(1, 1), (2, 1)]:
            raise Later(after=30)

    queue = Queue(work, keep=keep)
    node = await queue.start(cluster)
    await node.call(queue.add, "k", [0, 0, 0])
    await trio.sleep(29)
    assert (await node.call(queue.ids, "k"), stored_ids(cluster)) == ([2, 3], 2)
    await trio.sleep(2)
    assert await node.call(queue.ids, "k") == ([2, 3] if keep else [])
    await trio.sleep(15)
    assert stored_ids(cluster) == 0


@pytest.mark.parametrize(("before", "after"), [(30, 90), (90, 30), (None, 30), (30, math.inf)])
async def test_a_changed_time_holds_for_the_records_of_an_idle_key(cluster, before, after):
    old, new = Queue(keep=before), Queue(keep=after)
    await (await old.start(cluster)).call(old.add, "k", [0] * 20)
    began = trio.current_time()
    if before is None:  # these records are older than the new time, which counts from the deploy
        await trio.sleep(after)
        began = trio.current_time()
    node = await new.deploy(cluster)
    await trio.sleep_until(began + min(after, 100) - 1)
    assert len(await node.call(new.ids, "k")) == 20
    if after < math.inf:
        await trio.sleep(1.1 if before else 30)
        assert await node.call(new.ids, "k") == []
        await trio.sleep(10)
        assert stored_ids(cluster) == 0


@pytest.mark.parametrize(
    ("times", "written_under"),
    [([math.inf], 0), ([10, math.inf], 0), ([10, None], 1)],
    ids=["inf", "raised", "removed"],
)
@pytest.mark.parametrize("work", [None, do_nothing], ids=["plain", "consumed"])
async def test_a_time_that_follows_none_removes_the_rows_of_an_idle_key(cluster, times, written_under, work):
    for index, keep in enumerate(times):
        queue = Queue(work, keep=keep)
        node = await (queue.deploy(cluster) if index else queue.start(cluster))
        if index <= written_under:
            await node.call(queue.add, "k", [0] * 3)
        await trio.sleep(1 if index < len(times) - 1 and not written_under else 30)
    assert stored_ids(cluster) == 3
    await Queue(work, keep=20).deploy(cluster)
    await trio.sleep(90)
    assert stored_ids(cluster) == 0


async def copy_key(node, to, before_each=None):
    """Export the key "k" to the lines of a file, and import those as the key ``to``."""

    async def ask(message):
        return await node.request({"ns": "swimring", **message})

    async def ask_slowly(message):
        if before_each is not None:
            await before_each()
        return await ask(message)

    exported = ExportedKey(b"k")
    await exported.read(ask_slowly, "queue")
    *records, last = [read_line(json.dumps(to_document(line))) for line in exported.lines()]
    exported.close()
    imported = ImportedKey(ask, "queue", to, 1, replace=True)
    for line in records:
        imported.add(line)
    fields = {"service": "queue", "of": to, "state": last.state, "reminders": last.reminders, "replace": True}
    await ask({"cmd": "write_state", **fields, "staged": list(await imported.finish(last))})


async def test_an_import_keeps_the_time(cluster):
    queue = Queue(do_nothing, keep=20)
    node = await queue.start(cluster)
    await node.call(queue.add, "k", [0])
    await trio.sleep(10)
    await copy_key(node, b"copy")
    await trio.sleep(9)
    assert await node.call(queue.ids, "copy") == [1]
    await trio.sleep(2)
    assert await node.call(queue.ids, "copy") == []
    await trio.sleep(20)
    assert (stored_ids(cluster), queue.seen) == (0, [(1, 1)])


@pytest.mark.parametrize("seconds_for_a_page", [0.2, 2])
async def test_an_export_of_a_busy_queue_has_each_record_that_its_state_lacks(cluster, monkeypatch, seconds_for_a_page):
    monkeypatch.setattr(record_transfer, "PAGE_ROWS", 10)

    async def work(queue, request, record):
        await trio.sleep(0.1)
        await note_in_finish(queue, request, record)

    queue = Queue(work, keep=0)
    node = await queue.start(cluster)
    added = [*range(100)]
    await node.call(queue.add, "k", added)
    await trio.sleep(4)

    async def disturb():
        added.append(len(added))
        await node.call(queue.add, "k", added[-1:])
        await trio.sleep(seconds_for_a_page)

    await copy_key(node, b"copy", disturb)
    await cluster.settled(consumers=True)
    counted = await node.call(queue.state, "copy")
    assert counted == added[: await node.call(queue.last_id, "copy")]
    assert len(counted) >= 100
