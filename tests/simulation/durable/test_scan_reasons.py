"""A node scans for due rows after exactly those changes of the members that could make a reminder late."""

import pytest
import trio

from swimring.ownership.reminders import due_pages, due_scan
from swimring.ownership.reminders.due_pages import ASK_WITHIN, DuePages
from swimring.ownership.reminders.due_scan import ScanReasons
from swimring.placement import Rebalancer
from tests.support.membership.member_table import Table, member
from tests.support.state.punctual_alarms import make_alarms

A, B, C = member("a"), member("b"), member("c")
CORDONED = member("c", weight=0)


@pytest.mark.parametrize(
    ("first", "changes", "row_owner", "expected"),
    [
        ([A, B], [[A, B, member("x", "other")]], "b", (False, False)),
        ([A, B], [[A, B, C]], "b", (False, False)),
        ([A, B, C], [[A, B]], "b", (True, True)),
        ([A, B], [[A, B, C], [A, B]], "b", (True, True)),
        ([A, B, CORDONED], [[A, B]], "b", (False, False)),
        ([A, B, CORDONED], [[A, B]], "c", (True, False)),
        ([A, B, C], [[A, B, member("c", generation=2)]], "c", (True, False)),
        ([A, B], [[A, B, CORDONED]], "c", (True, False)),
    ],
    ids=["other service", "loss", "gain", "keys return", "stranger goes", "owner goes", "restarts", "returns"],
)
async def test_which_changes_need_a_scan_and_a_fresh_page(first, changes, row_owner, expected):
    rings = Rebalancer(Table(*first), cluster="test")
    reasons = ScanReasons("kv", "a", rings.ring("kv"), now=0)
    assert reasons.needs_fresh_page
    reasons.begin_scan()
    reasons.note_row_owner(row_owner)
    with rings.subscribe(lambda old, new: reasons.follow(old, new, now=61)):
        for members in changes:
            rings.update(members)
            rings.flush()
    assert (reasons.has_reason, reasons.needs_fresh_page) == expected


class Alarms:
    """Six nodes, and a key whose owner and next two owners are not the reader."""

    async def start(self, cluster):
        app, self._plan, self.delays = make_alarms()
        nodes = {one.name: one for one in await cluster.start(6, app, gradual=False)}
        await cluster.settled()
        await trio.sleep(2)
        self.reader = cluster.owner_of("swimring.due")
        ring = self.reader.node.ring()
        self.key = next(key for key in map(str, range(99)) if self.reader.name not in ring.owners(key, 3))
        self.owner, self.heir, self.third = (nodes[name] for name in ring.owners(self.key, 3))
        return self

    async def plan_and_crash(self):
        await self.owner.node.call(self._plan, self.key, 1)
        self.owner.crash()


async def an_owner_crashes(alarms, _monkeypatch):
    await alarms.plan_and_crash()


async def a_donor_saves_late_and_crashes(alarms, monkeypatch):
    monkeypatch.setattr(alarms.owner.node._rebalancer, "_follow", lambda *_: None)  # so it goes on serving
    await alarms.owner.node.update(weight=0)
    await trio.sleep(2)
    assert alarms.heir.node.lookup(alarms.key).name == alarms.heir.name
    await alarms.plan_and_crash()


async def an_owner_crashes_during_a_scan(alarms, monkeypatch):
    pages = alarms.heir.node._wiring.ownership._durable.due_pages
    has_page = trio.Event()

    async def ask_slowly_once(*arguments, since):
        page = await DuePages.ask(pages, *arguments, since=since)
        if not has_page.is_set():
            has_page.set()
            await trio.sleep(1)
        return page

    monkeypatch.setattr(pages, "ask", ask_slowly_once)
    alarms.third.crash()
    await has_page.wait()
    await alarms.plan_and_crash()


@pytest.mark.parametrize("event", [an_owner_crashes, a_donor_saves_late_and_crashes, an_owner_crashes_during_a_scan])
async def test_a_reminder_is_punctual_without_the_regular_scans(cluster, monkeypatch, event):
    monkeypatch.setattr(due_scan, "SCAN_INTERVAL", 100)
    alarms = await Alarms().start(cluster)
    await event(alarms, monkeypatch)
    await trio.sleep(2)
    assert alarms.key in alarms.delays


async def test_a_paused_reader_delays_the_reminder_of_a_moved_key_by_two_seconds(cluster):
    alarms = await Alarms().start(cluster)
    await alarms.plan_and_crash()
    await alarms.heir.node.wait_ring("alarms", nodes=5)
    alarms.reader.pause()
    await trio.sleep(ASK_WITHIN)
    assert not alarms.delays
    await trio.sleep(0.3)  # a scan begins 0.2 s after the change
    assert alarms.key in alarms.delays


async def test_the_delay_includes_rows_that_wait_to_be_opened_also_between_two_pages(cluster, monkeypatch):
    monkeypatch.setattr(due_scan, "PAGE_ROWS", 3)
    monkeypatch.setattr(due_pages, "PAGE_ROWS", 3)
    read = DuePages.read

    async def read_slowly(*arguments):
        await trio.sleep(1)
        return await read(*arguments)

    app, plan, delays = make_alarms(takes=0.1, reminders_at_once=1)
    [one] = await cluster.start(1, app)
    for key in range(14):
        await one.node.call(plan, key, 5)
    one.crash()
    await trio.sleep(405)
    monkeypatch.setattr(DuePages, "read", read_slowly)
    ownership = (await one.restart())._wiring.ownership
    while len(delays) < 12:
        assert not delays or ownership.statistics().reminder_delay > 399
        await trio.sleep(0.05)
    await trio.sleep(3)
    assert (len(delays), ownership.statistics().reminder_delay) == (14, 0)
