"""Calls by the service that made them: in `Traffic`, in Prometheus, and as the arrows of the dashboard."""

import re
from contextlib import suppress
from dataclasses import asdict

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from swimring import CallError, Draining, NoSuchHandler, NotOwner, Request, Service, ServiceDown
from swimring.admin.http.cluster_report import ReportCollector
from swimring.admin.http.report_parts import add_reports
from swimring.admin.http.report_sums import arrows_of, sum_handlers
from swimring.admin.http.traffic_rows import TrafficRows
from swimring.admin.inspection.node_reports import read_report
from swimring.client import connect
from swimring.observe import Traffic, Trips
from swimring.observe.handler_stats import MAX_CALLERS, SLOT, SLOTS
from swimring.observe.metrics import Metrics
from swimring.recipes import Workflows

pytestmark = pytest.mark.slow


def calls_in(metrics):
    families = text_string_to_metric_families(metrics.text().decode())
    samples = [one for family in families for one in family.samples if one.name == "swimring_call_seconds_count"]
    return {tuple(one.labels[name] for name in ("caller", "service", "method", "failed")): one.value for one in samples}


def three_services():
    orders, inventory, flows = Service("orders"), Service("inventory"), Workflows("flows")

    @inventory.on("reserve", idempotent=True)
    async def reserve(request: Request) -> None:
        pass

    @orders.on("place")
    async def place(request: Request) -> None:
        await request.node.call(reserve, "tea")
        await request.node.cast({"ns": "inventory", "cmd": "reserve"})
        await request.node.call(check, None)

    @orders.on("check")
    async def check(request: Request) -> None:
        pass

    @orders.on("suggest")
    async def suggest(request: Request) -> None:
        await request.node.request({"ns": "search", "cmd": "find"})

    @flows.workflow("restock")
    async def restock(run) -> None:
        await run.call(reserve, "tea")

    return orders, inventory, flows, place, suggest, restock


def observe(node):
    """Attach the observers of an admin port to ``node`` for good."""
    traffic, metrics = TrafficRows(), Metrics()
    traffic.node = node
    add_reports(node, traffic, Trips())
    blocks = [node.observed_by(traffic), node.observed_by(metrics)]
    for block in blocks:
        block.__enter__()
    return traffic, metrics, blocks


async def test_calls_are_counted_by_the_calling_service_and_the_rest_comes_from_outside(cluster):
    orders, inventory, flows, place, suggest, restock = three_services()
    [front], [back] = await cluster.start(1, orders, flows), await cluster.start(1, inventory)
    await cluster.settled()
    (traffic, metrics, _kept), _also_kept = observe(front.node), observe(back.node)
    async with connect("n1:7979", cluster=cluster.name) as client:
        for _ in range(3):
            await client.call(place, None)
        with pytest.raises(CallError):  # no node runs the search
            await client.call(suggest, None)
    await restock.start(front.node, "a")
    await trio.sleep(1)
    assert {(one.caller, one.ns, one.cmd): (one.calls, one.failed) for one in traffic.callers()} == {
        ("orders", "inventory", "reserve"): (6, 0),
        ("orders", "orders", "check"): (3, 0),
        ("orders", "search", "find"): (1, 1),
        ("", "flows", "restock"): (1, 0),
        ("flows", "inventory", "reserve"): (1, 0),
    }
    counts = calls_in(metrics)
    assert (counts["orders", "inventory", "reserve", "false"], counts["orders", "other", "other", "true"]) == (6, 1)
    assert "swimring" not in {service for _, service, _, _ in counts}
    report = await ReportCollector(back.node).cluster_report()
    assert {(one["from"], one["to"]): (one["calls"], one["failed"]) for one in report["arrows"]} == {
        ("", "flows"): (1, 0),
        ("", "orders"): (4, 1),
        ("flows", "inventory"): (1, 0),
        ("orders", "inventory"): (6, 0),
        ("orders", "search"): (1, 1),
    }
    assert [(one["cmd"], one["failed"]) for one in report["handlers"] if one["failed"]] == [("suggest", 1)]
    assert not any(one["faults"] for one in report["arrows"]), "a misspelt service is an unclear error"
    assert report["errors"]["n1"]["orders"] == {"handled": 7, "faults": 0, "unclear": 1}
    assert all(one["resident_bytes"] for one in report["nodes"])


def test_an_arrow_counts_only_the_errors_that_are_faults():
    row = {"caller": "orders", "ns": "inventory", "cmd": "reserve", "rate": 1.0, "calls": 9, "failed": 4, "faults": 1}
    assert [one["faults"] for one in arrows_of([read_report({"callers": [row]})], [])] == [1]


@pytest.mark.parametrize("error", [NoSuchHandler, ServiceDown, NotOwner, Draining])
async def test_a_handler_that_passes_on_an_error_of_routing_has_failed(cluster, error):
    service = Service("orders")

    @service.on("place")
    async def place(request: Request) -> None:
        raise error("of a call that this handler has made")

    [one] = await cluster.start(1, service)
    with one.node.observed_by(traffic := Traffic()):
        with pytest.raises(CallError) as observed:
            await one.node.call(place, None)
        with suppress(NoSuchHandler):
            await one.node.request({"ns": "orders", "cmd": "misspelt"})
    assert {(row.cmd, row.failed) for row in traffic.handlers() if row.handled} == {("place", 1), ("other", 1)}
    assert (type(observed.value), observed.value.maybe_executed) == (error, True)


def test_the_rows_and_the_label_sets_are_bounded():
    now = 0.0
    traffic, metrics = Traffic(lambda: now), Metrics()
    for number in range(MAX_CALLERS + 50):
        for observer in (traffic, metrics):
            observer.call_finished("shop", f"command {number}", None, "ok", 0.01)
    rest, *rows = traffic.callers()
    assert (len(rows), rest.caller, rest.ns, rest.cmd, rest.calls) == (200, "other", "other", "other", 50)
    assert (len(calls_in(metrics)), calls_in(metrics)["other", "other", "other", "false"]) == (201, 50)
    arrows = arrows_of([read_report({"callers": [asdict(rest)]})], [])
    assert [(one["from"], one["to"], one["calls"]) for one in arrows] == [("other", "other", 50)]
    now += SLOT * SLOTS
    traffic.call_finished("shop", "new", None, "cancelled", 0.01)
    assert [(one.cmd, one.calls, one.failed) for one in traffic.callers()] == [("new", 1, 0)]


@pytest.mark.parametrize(
    ("reported", "callers"),
    [
        (100, ["orders"]),
        (93, ["orders"]),  # the minutes of two nodes differ
        (60, ["", "orders"]),
        (None, [""]),  # a node without an admin port
        ("many", [""]),
    ],
)
def test_handled_calls_that_no_service_has_reported_come_from_outside(reported, callers):
    row = {"caller": "orders", "ns": "inventory", "cmd": "reserve", "rate": 1.0, "calls": reported, "failed": 0}
    handled = {"ns": "inventory", "cmd": "reserve", "rate": 2.0, "handled": 100, "failed": 0}
    answers = [{} if reported is None else {"callers": [row, 7]}, {"callers": 7, "traffic": [handled]}]
    reports = [read_report(answer) for answer in answers]
    arrows = arrows_of(reports, sum_handlers(reports))
    assert [one["from"] for one in arrows] == callers
    assert sum(one["calls"] for one in arrows) == (93 if reported == 93 else 100)


def test_a_caller_counts_unknown_commands_as_other_unless_they_have_answered_before():
    metrics = Metrics()
    calls = [("add", "ok"), ("add", "NoSuchHandler"), ("pay", "ServiceDown"), ("misspelt", "NoSuchHandler")]
    for cmd, outcome in calls:
        metrics.call_finished("shop", cmd, None, outcome, 0.1)
    failed = re.findall(r'call_seconds_count\{.*failed="true",method="(\w+)"', metrics.text().decode())
    assert failed == ["add", "pay", "other"]
