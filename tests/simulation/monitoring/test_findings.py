"""The dashboard names each incident while it lasts, and nothing in a healthy cluster."""

from contextlib import suppress

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.recipes import Schedule
from tests.support.monitoring.admin_ports import start_ports
from tests.support.monitoring.marked_shop import Cart, SoldOut, buy, fail, nap, orders, put, shop
from tests.support.simulation.simulated_nodes import CheckedShop, key_of


async def test_declared_errors_a_long_handler_and_a_member_that_has_left_are_no_findings(cluster):
    port, _, leaving = await start_ports(cluster, 3, shop, orders)
    await leaving.member.drain()
    await cluster.settled()
    with pytest.raises(SoldOut):
        await port.node.call(fail, "k", "declared")
    await buy.start(port.node, "order", "sold out")
    await port.node.call(nap, "k", 5)
    assert await port.findings() == {}


@pytest.mark.parametrize(("kind", "check", "verdict"), [("fault", "faults", "bad"), ("unclear", "unclear", "warn")])
async def test_an_undeclared_error_is_a_finding_for_a_minute(cluster, kind, check, verdict):
    port, _ = await start_ports(cluster, 2, shop)
    with suppress(CallError, ValueError):
        await port.node.call(fail, "k", kind)
    assert await port.findings() == {check: [verdict, "shop fail"]}
    await trio.sleep(61)
    assert await port.findings() == {}
    (call,) = (await port.read("/api/handler", service="shop", handler="fail"))["faults"]
    assert (call["key"], call["node"], call["kind"]) == ("k", port.node.lookup("k").name, kind)
    assert call["line"].startswith("fail (marked_shop.py:")


async def test_a_hung_key_is_named_before_any_of_its_calls_has_ended(cluster):
    port, _ = await start_ports(cluster, 2, shop)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(port.node.call, nap, "k", 6)
        await trio.sleep(1)
        nursery.start_soon(port.node.call, put, "k", "tea")
        await trio.sleep(3)
        assert await port.findings() == {"wait": ["warn", "key k of shop"]}
        view = await port.read("/api/key", {}, service="shop", key="k")
        assert [(turn["holder"], turn["waiting"]) for turn in view["turns"]] == [("nap", 1)]
        assert [(call["handler"], bool(call["line"])) for call in view["running"]] == [("nap", True), ("put", False)]
    assert await port.findings() == {"wait": ["warn", "shop put"]}
    (call,) = (await port.read("/api/handler", service="shop", handler="put"))["slowest"]
    assert call["phases"]["wait"] == pytest.approx(5, abs=0.2)
    await trio.sleep(61)
    assert await port.findings() == {}


async def test_a_short_delay_is_a_finding_only_if_it_recurs(cluster):
    (port,) = await start_ports(cluster, 1, shop)
    for expected in {}, {}, {"wait": ["warn", "shop nap"]}:
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(port.node.call, nap, "k", 0.8)
        assert await port.findings() == expected


async def test_a_dead_database_stands_before_the_handlers_that_it_fails(cluster):
    port, _ = await start_ports(cluster, 2, orders)
    with cluster.storage_away():
        with pytest.raises(CallError):
            await buy.start(port.node.within(20), "order", "sold out")
        assert list(await port.findings())[:2] == ["storage", "faults"]
        assert "unread" in await port.read("/api/key", service="orders", key="order")
    await trio.sleep(90)
    assert await port.findings() == {}


async def test_a_step_that_keeps_failing_is_a_warning_until_its_run_is_stuck(cluster):
    (port,) = await start_ports(cluster, 1, orders)
    await buy.start(port.node, "order", "down")
    await trio.sleep(5)
    assert await port.findings() == {"retrying": ["warn", "orders"]}
    await trio.sleep(1800)
    assert await port.findings() == {"stuck": ["bad", "orders"]}


async def test_a_failed_run_is_found_behind_a_page_of_declared_errors(cluster):
    port, other = await start_ports(cluster, 2, orders)
    run_id = key_of(port.node, other.node.name)
    await buy.start(port.node, run_id, "visa", after=30)
    for number in range(101):
        await buy.start(port.node, f"order {number}", "sold out")
    await trio.sleep(31)
    assert await port.findings() == {"failed": ["bad", "orders"]}
    page = await port.read("/api/runs", service="orders", status="failed")
    assert [run["id"] for run in page["faults"]] == [run_id]
    assert run_id not in [run["id"] for run in page["runs"]]


async def test_a_broken_link_shows_as_a_tunnel_at_its_end_and_at_its_relay(cluster):
    one, other, relay = await start_ports(cluster, 3, shop)
    with cluster.break_link(one.member, other.member):
        await trio.sleep(30)
        await one.node.call(put, key_of(one.node, other.node.name), "tea")
        groups = (await relay.read("/api/cluster"))["findings"]
        assert {group["verdict"] for group in groups if group["check"] == "reach"} == {"bad", "warn"}
        rows = (await relay.read("/api/member", name=one.node.name))["connections"]["rows"]
        assert {row["peer"] for row in rows if row["is_tunnelled"]} == {other.node.name}
        assert (await one.read("/api/member", name=relay.node.name))["connections"]["relaying"] >= 1


async def test_a_failing_health_check_and_a_silent_member_are_named(cluster):
    checked = CheckedShop()
    port, sick, frozen = await start_ports(cluster, 3, checked.service)
    checked.broken.add(sick.node.name)
    await trio.sleep(60)
    frozen.member.freeze()
    assert await port.findings() == {"health": ["bad", sick.member.name], "silent": ["warn", frozen.member.name]}


async def test_a_dead_member_is_a_fault_until_it_is_evicted(cluster):
    port, crashed = await start_ports(cluster, 2, shop)
    crashed.member.crash()
    await cluster.settled()
    assert await port.findings() == {"dead": ["bad", crashed.member.name]}
    await port.node.evict(crashed.member.name)
    await trio.sleep(2)
    assert await port.findings() == {}


async def test_overload_stands_before_the_faults_that_it_causes(cluster):
    printer = Service("printer")

    @printer.on("page", at_once=1)
    async def page(request: Request) -> None:
        await trio.sleep(1)

    async def print_page():
        with suppress(CallError, trio.TooSlowError):
            await port.node.within(5).call(page, "k")

    (port,) = await start_ports(cluster, 1, printer)
    async with trio.open_nursery() as nursery:
        for _ in range(300):
            nursery.start_soon(print_page)
            await trio.sleep(0.03)
    assert list(await port.findings())[:2] == ["overload", "faults"]


@pytest.mark.crashes_on_purpose
async def test_a_failing_job_leads_to_its_runs(cluster):
    jobs = Schedule("jobs", replicas=1)

    @jobs.run("tidy", every=10)
    async def tidy(run):
        raise RuntimeError

    (port,) = await start_ports(cluster, 1, jobs)
    await trio.sleep(25)
    assert await port.findings() == {"faults": ["bad", "jobs job tidy"], "reminders": ["warn", "key tidy of jobs"]}
    fault, *_ = (await port.read("/api/handler", service="jobs", handler="job tidy"))["faults"]
    assert (fault["key"], fault["outcome"]) == ("tidy", "RuntimeError")
    assert "tidy (test_findings.py:" in fault["line"]


@pytest.mark.crashes_on_purpose
async def test_a_failing_reminder_stays_a_finding_between_its_attempts_until_it_succeeds(cluster):
    mails = Service("mails")
    outboxes = mails.own_keys(Cart, replicas=0)
    broken = {"ada"}

    @mails.on("post")
    async def post(request: Request) -> None:
        await outboxes.of(request).remind("send", after=1)

    @outboxes.on_reminder("send", once=False)
    async def send(request: Request, reminder: Reminder) -> None:
        if request.key in broken:
            raise RuntimeError
        if request.key != "ada":  # so its success is not among the slowest calls
            await trio.sleep(0.1)

    (port,) = await start_ports(cluster, 1, mails)
    await port.node.call(post, "ada")
    await trio.sleep(230)
    for key in "abcde":
        await port.node.call(post, key)
    await trio.sleep(5)
    assert await port.findings() == {"reminders": ["warn", "key ada of mails"]}
    broken.clear()
    await trio.sleep(60)
    assert await port.findings() == {}
