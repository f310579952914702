"""The rows of closed keys reach their owners in pages, which one node reads for all, and no faster than they run."""

import trio

from swimring import Reminder, Request, Service
from swimring.ownership.reminders import due_pages, due_scan
from swimring.ownership.reminders.due_keys import Timetable
from swimring.ownership.reminders.due_pages import PAGE_LASTS
from tests.support.simulation.quick_profile import QUICK


async def node_with_overdue_rows(cluster, count, **settings):
    """Return a new node on a database with due rows, and the keys whose reminders have run. Each takes a second."""
    app, done = Service("alarms"), []
    keys = app.own_keys(int, durable=True, reminders_at_once=1)

    @app.on("plan", once=True, cancellable=True)
    async def plan(request: Request) -> None:
        await request.own.remind("ring", after=1)

    @keys.on_reminder("ring", once=False)
    async def ring(request: Request, reminder: Reminder) -> None:
        await trio.sleep(1)
        done.append(request.key)

    [first] = await cluster.start(1, app, profile=QUICK, paused=True)
    for key in range(count):
        await first.node.call(plan, key)
    await first.drain()
    await trio.sleep(1)
    [second] = await cluster.start(1, app, profile=QUICK, **settings)
    return second.node, done


async def test_a_scan_reads_no_further_page_while_a_page_of_keys_waits(cluster, monkeypatch):
    monkeypatch.setattr(due_scan, "PAGE_ROWS", 2)
    monkeypatch.setattr(due_pages, "PAGE_ROWS", 2)
    node, done = await node_with_overdue_rows(cluster, 5, paused=True)
    await trio.sleep(1)
    [timetable] = node.ownership._durable._due_keys._timetables.values()
    assert len(timetable) == 2
    await node.set_for_all("reminders", "running")
    await trio.sleep(5.5)
    assert sorted(done) == [*"01234"]


async def test_the_reader_shares_a_page_until_it_is_too_old(cluster):
    node, _ = await node_with_overdue_rows(cluster, 2, paused=True)
    pages, storage = node.ownership._durable.due_pages, node.ownership_statistics().storage.id
    whole_ring = due_pages._RANGE.pack(0, 2**64 - 1)

    async def read_at():
        share = await pages.answer("alarms", None, ranges=whole_ring, age=3600, storage=storage)
        assert sorted(row.key for row in share.rows) == [b"0", b"1"]
        return pages._pages["alarms", None].read_at

    first = await read_at()
    await trio.sleep(PAGE_LASTS - 1)
    assert await read_at() == first
    await trio.sleep(2)
    assert await read_at() > first


async def test_a_timetable_keeps_the_earliest_time_of_each_key():
    timetable = Timetable(trio.current_time)
    for key, time in (b"a", 5), (b"b", 3), (b"a", 1), (b"b", 4):
        timetable.add(("alarms", key), time)
    assert (len(timetable), timetable.first_time) == (2, 1)
    assert [timetable.pop() for _ in range(3)] == [("alarms", b"a"), ("alarms", b"b"), None]


async def test_a_share_has_exactly_the_rows_from_the_first_to_the_last_position_of_its_range(cluster):
    node, _ = await node_with_overdue_rows(cluster, 1, paused=True)
    pages, storage = node.ownership._durable.due_pages, node.ownership_statistics().storage.id
    position = pages._context.rings.ring("alarms").position(b"0")

    async def rows_in(first, last):
        share = await pages.answer("alarms", None, ranges=due_pages._RANGE.pack(first, last), age=3600, storage=storage)
        return len(share.rows)

    assert await rows_in(0, position - 1) == await rows_in(position + 1, 2**64 - 1) == 0
    assert await rows_in(position, position) == 1
