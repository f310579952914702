"""A finding about stored work lasts as long as its cause, whichever node owns the key."""

import json

import pytest
import trio

from swimring.admin.http.cluster_report import ReportCollector
from swimring.ownership.commands import failing_work
from swimring.service import builtin_api
from tests.support.monitoring.admin_ports import Ports, start_ports
from tests.support.monitoring.failing_post import Post
from tests.support.simulation.simulated_nodes import key_of

pytestmark = pytest.mark.crashes_on_purpose

KEYS = [f"box{number}" for number in range(4)]


async def begin_all_work(post, node, *, durable):
    """Return the subjects that each check has to name."""
    expected = {"reminders": {"key tidy of jobs"}, "sent": set(), "queues": set(), "retrying": {"flows"}}
    for key in KEYS:  # each kind has keys of its own, so that none keeps the key of another open
        await node.call(post.remind, f"r{key}")
        await node.call(post.send, f"s{key}")
        await node.call(post.wind, f"w{key}")
        expected["reminders"] |= {f"key r{key} of post", f"key w{key} of post"}
        expected["sent"].add(f"key s{key} of post")
        if durable:
            await node.call(post.write, f"c{key}")
            expected["queues"].add(f"key c{key} of post")
    await post.order.start(node, "order")
    return expected


@pytest.mark.costly
@pytest.mark.loses_data_on_purpose  # a move cuts a round of the reminder that sets itself anew
@pytest.mark.parametrize("durable", [True, False])
async def test_no_report_lacks_a_finding_through_a_move_a_drain_a_crash_and_a_restart_of_all(cluster, durable):
    post, ports = Post(durable=durable), Ports()
    watcher, leaving, crashing = await cluster.start(3, post.app, post.flows, post.jobs, beside=ports.serve)
    await cluster.settled()
    expected = await begin_all_work(post, watcher.node, durable=durable)
    await trio.sleep(70)

    async def check(member):
        report = await ReportCollector(member.node).cluster_report()  # a new one remembers and reuses nothing
        assert "MARK" not in json.dumps(report["findings"])
        named = {check: set() for check in (*expected, "silent", "unchecked")}
        for group in report["findings"]:
            subjects = (subject["name"] for case in group["cases"] for subject in case["subjects"])
            named.setdefault(group["check"], set()).update(subjects)
        if "flows" in named["unchecked"]:
            named["retrying"].add("flows")
        assert {check: named[check] for check in expected} == expected, named

    async def check_during(event, *, seconds):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(event)
            pause, end = 0.003, trio.current_time() + seconds
            while trio.current_time() < end:
                await check(watcher)
                await trio.sleep(pause)
                pause *= 3

    async def join():
        await cluster.start(1, post.app, post.flows, post.jobs, beside=ports.serve)

    async def crash():
        crashing.crash()

    await check_during(join, seconds=20)
    await check_during(leaving.drain, seconds=20)
    await check_during(crash, seconds=40)
    if durable:
        stopped = list(cluster.running)
        for member in stopped:
            member.crash()
        await watcher.restart()
        await check_during(stopped[-1].restart, seconds=40)

    post.is_down = False
    await trio.sleep(300)
    assert (await ports.of(watcher).findings()).keys() <= {"dead", "members"}


async def test_a_failing_reminder_names_its_key_and_its_error_until_it_is_dropped(cluster):
    post = Post()
    port, owner = await start_ports(cluster, 2, post.app)
    key = key_of(port.node, owner.node.name)
    await port.node.call(post.remind, key)
    await trio.sleep(400)
    (group,) = await port.groups()
    (case,) = group["cases"]
    assert case["found"] == "its reminder mail has failed 9 times, last with ConnectionError"
    assert case["subjects"][0]["link"] == {"view": "key", "service": "post", "key": key}
    view = await port.read("/api/key", service="post", key=key)
    assert view["failing"][0]["error"] == view["reminders"][0]["error"] == "ConnectionError: MARK server"
    assert "MARK" not in json.dumps(await port.read("/api/key", {}, service="post", key=key))

    await builtin_api.send(
        port.node.peer(owner.node.name).request, builtin_api.restart_key, "post", key.encode(), drop=("mail", "")
    )
    await trio.sleep(10)
    assert await port.findings() == {}
    assert owner.node.ownership_statistics().scopes == 0


async def test_a_paused_node_opens_no_key_and_reports_their_failing_work(cluster):
    post = Post()
    (port,) = await start_ports(cluster, 1, post.app)
    await port.node.call(post.remind, "ada")
    await trio.sleep(100)
    await port.member.drain()
    (port,) = await start_ports(cluster, 1, post.app, paused=True)
    await trio.sleep(100)
    assert port.node.ownership_statistics().scopes == 0
    assert (await port.findings())["reminders"] == ["warn", "key ada of post"]


async def test_a_report_says_that_it_lacks_the_rows(cluster):
    post = Post()
    (port,) = await start_ports(cluster, 1, post.app, post.flows)
    with cluster.storage_away():
        assert set((await port.findings())["unchecked"]) == {"warn", "flows", "post"}


@pytest.mark.parametrize("is_job", [False, True])
async def test_a_failed_round_is_a_finding_until_a_round_succeeds_and_keeps_its_times(cluster, is_job):
    post = Post()
    (port,) = await start_ports(cluster, 1, post.jobs if is_job else post.app)
    if not is_job:
        await port.node.call(post.wind, "ada")
    await trio.sleep(130)
    (group,) = (group for group in await port.groups() if group["check"] != "faults")
    (case,) = group["cases"]
    name = "run" if is_job else "tick"
    assert case["found"] == f"its reminder {name} has failed in its last round, with ConnectionError"

    post.is_down = False
    await trio.sleep(120)
    assert len(post.delivered) == 3
    assert await port.findings() == {}


async def test_the_next_reminders_of_healthy_keys_hide_no_closed_key_that_fails(cluster, monkeypatch):
    monkeypatch.setattr(failing_work, "MOST_ROWS", 3)
    post = Post()
    (port,) = await start_ports(cluster, 1, post.app)
    await port.node.call(post.remind, "zoe")
    await trio.sleep(300)
    post.is_down = False
    for key in KEYS:
        await port.node.call(post.wind, key)
    await trio.sleep(10)
    await port.member.drain()
    (port,) = await start_ports(cluster, 1, post.app, paused=True)
    assert port.node.ownership_statistics().scopes == 0
    assert (await port.findings())["reminders"] == ["warn", "key zoe of post"]
    assert (await ReportCollector(port.node).cluster_report())["partly_read"] == ["post"]
