"""One node reads the due rows for all, and the others read them themselves whenever it cannot."""

import pytest
import trio

from swimring import CallError, NoSuchHandler, Reminder, Request, Service
from swimring.ownership.durable import due_pages
from swimring.ownership.durable.due_pages import DuePages
from swimring.ownership.peers.client import PeerClient
from swimring.testing import open_sim_cluster, run_simulation


async def ring_alarms(cluster, nodes, *, keys=60):
    """Set a reminder in each of some keys that are then closed, and check that all run once and on time."""
    app = Service("alarms")
    alarms = app.own_keys(int, durable=True, idle=1)
    delays = []

    @app.on("plan", once=True)
    async def plan(request: Request, after: float) -> None:
        await alarms.of(request).remind("ring", after=after)

    @alarms.on_reminder("ring")
    async def ring(request: Request, reminder: Reminder) -> None:
        delays.append(reminder.late)

    await cluster.start(nodes, app, gradual=False)
    await cluster.settled()
    for number in range(keys):
        await cluster.nodes[0].node.call(plan, str(number), 40 + number % 10)
    await trio.sleep(52)
    assert len(delays) == keys
    assert max(delays) < 1
    return plan


@pytest.fixture
def rows_read(monkeypatch):
    """The number of rows in each page that a node has read from the storage."""
    counts = []
    read_page = DuePages._read_page

    async def counted(*arguments):
        page = await read_page(*arguments)
        counts.append(sum(map(len, page.by_owner.values())))
        return page

    monkeypatch.setattr(DuePages, "_read_page", counted)
    return counts


def test_a_due_reminder_costs_at_most_twice_as_many_rows_at_many_nodes_as_at_6(rows_read, in_a_sweep):
    most = 60 if in_a_sweep else 18

    async def count_rows(nodes):
        rows_read.clear()
        async with open_sim_cluster(rules=()) as cluster:
            await ring_alarms(cluster, nodes)
            for one in cluster.nodes:
                one.crash()  # which is quicker than leaving
        return sum(rows_read) / 60

    few, many = (run_simulation(count_rows, nodes, seed=1) for nodes in (6, most))
    print(f"rows per reminder: {few:.1f} at 6 nodes, {many:.1f} at {most}")  # noqa: T201 - for the page of benchmarks
    assert 1 <= few <= 4
    assert many <= 2 * few


async def test_every_page_is_shared(cluster, monkeypatch, rows_read):
    monkeypatch.setattr(due_pages, "PAGE_ROWS", 7)
    await ring_alarms(cluster, 5)
    assert max(rows_read) == 7
    assert sum(rows_read) <= 4 * 60


@pytest.mark.parametrize("trouble", ["silent", "earlier release", "malformed", "ring", "storage"])
async def test_nodes_read_for_themselves_if_the_reader_cannot_help(cluster, monkeypatch, rows_read, trouble):
    request = PeerClient.request
    asking = []

    async def troubled(self, name, cmd, fields):
        if cmd == "due_rows":
            asking.append(self.me)
            if trouble == "silent":
                await trio.sleep_forever()
            if trouble == "earlier release":
                raise NoSuchHandler(cmd)
            if trouble == "malformed":
                return [[[b"key"]], None]
            fields = {**fields, trouble: "another"}
        return await request(self, name, cmd, fields)

    monkeypatch.setattr(PeerClient, "request", troubled)
    monkeypatch.setattr(due_pages, "PAGE_ROWS", 1)
    await ring_alarms(cluster, 4, keys=20)
    assert sum(rows_read) >= 2 * 4 * 20
    assert (len(asking) == 4) == (trouble == "earlier release")


async def test_each_node_reads_for_itself_after_a_change_of_the_rings(cluster, rows_read):
    await ring_alarms(cluster, 5, keys=1)
    rows_read.clear()
    await cluster.nodes[0].drain()
    await trio.sleep(3)
    assert len(rows_read) >= 4
    rows_read.clear()
    await trio.sleep(20)
    assert len(rows_read) == 2


async def test_a_node_reads_for_itself_after_a_failed_lease(cluster, rows_read):
    plan = await ring_alarms(cluster, 5, keys=1)
    owner = cluster.owner_of("k")
    await owner.node.call(plan, "k", 500)
    with cluster.storage_away([owner]), pytest.raises(CallError):
        await owner.node.call(plan, "k", 600)
    rows_read.clear()
    await trio.sleep(20)
    assert len(rows_read) > 2
    await trio.sleep(20)
    rows_read.clear()
    await trio.sleep(20)
    assert len(rows_read) == 2
