"""``swimring top --keys`` on simulated clusters, and the scan behind it."""

import json

import pytest
import trio

from swimring import Request, Service, SwimringError
from swimring.admin.http.report_parts import add_reports
from swimring.admin.http.traffic_rows import TrafficRows
from swimring.cli.cluster.watch import show_top_keys
from swimring.client import connect
from swimring.identity import Fence
from swimring.node.node import wiring_of
from swimring.observe import Trips
from swimring.state import StateCopy, copy_table
from swimring.testing.world.runtime.task_gate import belonging_to
from tests.support.access.access_teams import inventory, move, shelves, teams  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow


def files(**options):
    app = Service("files")
    contents = app.own_keys(bytes, **{"replicas": 0} | options)

    @app.on("write", once=False)
    async def write(request: Request, size: int | None, *, saves: bool = True) -> None:
        own = contents.of(request)
        if size is None:
            await own.delete()
        elif size:
            own.state = bytes(size - 3)  # CBOR adds three bytes
            if saves:
                await own.checkpoint()

    return app, write


async def count_calls(node):
    traffic = TrafficRows()
    add_reports(node, traffic, Trips())
    with node.observed_by(traffic):
        await trio.sleep_forever()


@pytest.fixture
def top(capsys):
    async def run(*, as_json=True, **settings):
        with belonging_to("shell"):
            async with connect("n1:7979", **settings) as mesh:
                await show_top_keys(mesh, within=1, as_json=as_json)
        printed = capsys.readouterr()
        return json.loads(printed.out) if as_json else printed

    return run


def sizes(shown):
    return [(row["key"], row["bytes"]) for row in shown["largest"]]


async def test_the_busiest_and_largest_keys_of_all_nodes_appear_once_with_their_owners(cluster, top, monkeypatch):
    monkeypatch.setattr(copy_table, "MAX_OBJECTS", 8)
    app, write = files(replicas=1, idle=5)
    node = (await cluster.start(3, app, beside=count_calls))[0].node
    await cluster.settled()
    for number in range(40):
        await node.call(write, f"k{number}", 1000 + number)
    await trio.sleep(15)
    await node.call(write, "k39", None)
    await node.call(write, "k38", 300, saves=False)
    for key in ["k0", b"k0"] * 4:
        await node.call(write, key, 5000, saves=False)
    shown = await top()
    assert sizes(shown) == [("k0", 5000), *((f"k{number}", 1000 + number) for number in range(37, 18, -1))]
    first, *_, last = shown["busiest"]
    assert (first["key"], round(first["rate"] / last["rate"]), len(shown["busiest"])) == ("k0", 9, 20)
    assert all(row["owner"] == node.ring("files").lookup(row["key"]) for row in shown["busiest"] + shown["largest"])
    assert shown["notes"] == []


async def test_keys_are_printed_as_in_a_listing(cluster, top):
    app, write = files()
    [one] = await cluster.start(1, app)
    await one.node.call(write, "a\nb", 2000)
    await one.node.call(write, b"\xff", 1000)
    assert sizes(await top()) == [("a\nb", 2000), (r'"\xff"', 1000)]
    out, err = await top(as_json=False)
    assert [line.split() for line in out.splitlines()[2:]] == [
        ["files", r'"a\nb"', "2,000", "n1"],
        ["files", r'"\xff"', "1,000", "n1"],
    ]
    assert err == "nodes without an admin port count no calls (n1)\n"


async def test_durable_keys_are_measured_while_they_are_open_and_exist(cluster, top):
    app, write = files(durable=True, idle=5, auto_create=False)
    [one] = await cluster.start(1, app, beside=count_calls)
    await one.node.call(write, "closed", 2000)
    await trio.sleep(15)
    for key, size in ("open", 1000), ("missing", 0), ("deleted", 1000), ("deleted", None):
        await one.node.call(write, key, size)
    shown = await top()
    assert sizes(shown) == [("open", 1000)]
    assert shown["notes"] == ["durable keys are measured only while they are open, and without their records (files)"]


async def test_a_state_that_cannot_be_encoded_counts_with_its_copy_and_stays_as_it_is(cluster, top):
    app, write = files(sync=False)
    [contents] = app.owned

    @app.on("swap", once=False)
    async def swap(request: Request, new: int | bytes) -> int | bytes:
        own = contents.of(request)
        old, own.state = own.state, new
        return old

    [one] = await cluster.start(1, app)
    await one.node.call(write, "k", 1000)
    await one.node.call(swap, "k", 7)
    assert sizes(await top()) == [("k", 1000)]
    assert await one.node.call(swap, "k", b"") == 7


async def test_a_silent_node_is_named(cluster, top):
    _, silent = await cluster.start(2, files()[0], beside=count_calls)
    await cluster.settled()
    silent.freeze()
    assert (await top())["notes"] == ["no answer within 1 s (n2)"]


async def test_a_missing_right_is_one_line_and_hides_only_its_service(cluster, top, teams):  # noqa: F811
    one, _ = await cluster.start(2, inventory, shelves, tls=teams["inventory"], beside=count_calls)
    await cluster.settled()
    await one.node.call(move, "k", "Oslo")
    shown = await top(tls=teams["orders"])
    assert [row["key"] for row in shown["busiest"]] == ["k"]
    assert "orders may not list or find the keys of inventory (n1, n2)" in shown["notes"]
    with pytest.raises(SwimringError, match="batch may not list or find the keys of shelves"):
        await top(tls=teams["batch"])


async def test_the_scan_takes_short_steps_and_decodes_only_the_largest_copies(cluster, monkeypatch):
    monkeypatch.setattr(copy_table, "MAX_OBJECTS", 0)
    [one] = await cluster.start(1, files()[0])
    ownership = wiring_of(one.node).drainer.ownership
    table = ownership.store._copies
    for number in range(10_000):
        state = bytes(10 + (number == 7))
        table.put(
            StateCopy(state_key=("files", b"%d" % number), fence=Fence(1, "n1"), sequence=1, replicas=0, state=state)
        )
    task = trio.lowlevel.current_task()
    before = task._schedule_points
    largest = await ownership.largest_keys.scan("files")
    assert largest[0] == (11, b"7")
    assert task._schedule_points - before >= 10
    assert len(table._reads) <= 21
    for state_key, _, _ in table.scan():
        table.remove(state_key)
