"""Each incident is named with its own advice, and without the markers that stand for users' data."""

import json
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import SimpleNamespace

import httpx
import pytest
import trio
from opentelemetry.trace import SpanKind

from swimring import CallError, NodeView, Reminder, Request, Service, errors, open_node
from swimring.admin.http import AdminRoutes, old_calls
from swimring.admin.http.findings.own_errors import ADVICE_BY_CAUSE, cause_of
from swimring.asgi.request_counter import counted
from swimring.asgi.server.web_server import default_program
from swimring.client import connect
from swimring.mux import Limits
from swimring.recipes import Locks
from swimring.testing import PacketKind, Verdict
from tests.support.access import access_teams
from tests.support.access.access_teams import teams  # noqa: F401
from tests.support.monitoring.admin_ports import Port, start_ports
from tests.support.monitoring.marked_shop import buy, nap, orders, put, shop
from tests.support.monitoring.span_recorder import collecting
from tests.support.monitoring.web_requests import send_request, web
from tests.support.simulation.simulated_nodes import key_of, simulated

app, locks = Service("app"), Locks("locks", replicas=1)
texts = app.own_keys(str, durable=True)


@app.on("write", once=True)
async def write(request: Request, text: str = "MARK-state") -> None:
    texts.of(request).state = text


@app.on("watch", idempotent=True, shared=True)
async def watch(request: Request) -> AsyncIterator[str | None]:
    async for text in texts.of(request).changes():
        yield text


@app.on("wait", shared=True)
async def wait(request: Request, what: str) -> None:
    match what:
        case "change":
            async for _ in texts.of(request).changes():
                pass
        case "change in a task":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait.function, request, "change")
        case "lock":
            async with locks.hold(request.node, "door"):
                pass
        case "bank under a lock":
            async with locks.hold(request.node, "safe"):
                await trio.sleep_forever()
        case "run":
            await buy.result(request.node, "order")
        case _:
            await trio.sleep_forever()


@app.on("relay")
async def relay(request: Request, to: str = "") -> None:
    await trio.sleep(0.1)
    await request.node.call(write if to else put, to or "k", "MARK-argument")


@app.on("plan", once=True)
async def plan(request: Request) -> None:
    await texts.of(request).remind("mail", data="MARK-reminder", after=1)


@texts.on_reminder("mail", once=False)
async def mail(request: Request, reminder: Reminder[str]) -> None:
    await trio.sleep_forever()


async def shown(port, check):
    """Return the only group of a check, with the names and observations of its cases as ``text``."""
    page = await port.read("/api/cluster", {})
    assert "MARK" not in json.dumps(page)
    (group,) = (group for group in page["findings"] if group["check"] == check)
    return group | {"text": "\n".join(f"{case['subjects'][0]['name']}: {case['found']}" for case in group["cases"])}


async def try_call(node, *call):
    with suppress(CallError, PermissionError):
        await node.call(*call)


@asynccontextmanager
async def background():
    async with trio.open_nursery() as nursery:
        yield nursery.start_soon
        nursery.cancel_scope.cancel()


async def test_hung_calls_and_reminders_are_amber_with_their_lines_and_stay_in_the_traffic(cluster):
    (port,) = await start_ports(cluster, 1, shop, app)
    await port.node.call(plan, "k")
    async with background() as start:
        for key in "ab":
            start(port.node.call, nap, key, 1000, "MARK-argument")
        await trio.sleep(28)
        assert await port.findings() == {}
        await trio.sleep(60)
        assert await port.findings() == {"old": ["warn", "shop nap", "app reminder mail"]}  # most calls first
        text = (await shown(port, "old"))["text"]
        assert "at nap (marked_shop.py:" in text
        assert "at mail (test_causes.py:" in text
        rows = (await port.read("/api/cluster"))["handlers"]
        assert {row["cmd"]: row["old"] for row in rows} == {"nap": 2, "reminder mail": 1}
    await trio.sleep(2)
    assert await port.findings() == {"old": ["warn", "app reminder mail"]}


async def test_streams_and_waits_for_a_change_a_lock_or_a_run_are_not_old(cluster):
    (port,) = await start_ports(cluster, 1, app, locks, orders)
    await buy.start(port.node, "order", "visa", after=1000)
    async with locks.hold(port.node, "door"), port.node.open(watch, "k"), background() as start:
        for what in "change", "change in a task", "lock", "run":
            start(port.node.call, wait, "k", what)
        await trio.sleep(40)
        assert await port.findings() == {}


async def test_a_report_examines_no_stream_and_few_calls_but_finds_one_behind_long_polls(cluster, monkeypatch):
    examined = []
    await_frames = old_calls.await_frames
    monkeypatch.setattr(old_calls, "await_frames", lambda task: examined.append(task) or await_frames(task))
    monkeypatch.setattr(old_calls, "MOST_EXAMINED", 4)
    (port,) = await start_ports(cluster, 1, app)
    async with port.node.open(watch, "k"), background() as start:
        for what in [*["change"] * 6, "bank"]:
            start(port.node.call, wait, "k", what)
            await trio.sleep(0.1)
        await trio.sleep(31)
        await port.findings()
        assert len(examined) == 4
        for _ in range(2):
            await trio.sleep(2)
            assert await port.findings() == {"old": ["warn", "app wait"]}


async def test_counting_the_calls_in_flight_takes_no_step_for_an_open_stream(cluster):
    port, other = await start_ports(cluster, 2, app)

    def steps_to_count(expected):
        events = []
        assert port.node.statistics().calls.for_services == expected
        sys.setprofile(lambda *_event: events.append(None))
        try:
            port.node.statistics()
        finally:
            sys.setprofile(None)
        return len(events)

    steps = []
    async with AsyncExitStack() as streams:
        for count in 10, 20:
            for caller in [port.node, other.node] * 5:
                await anext(await streams.enter_async_context(caller.open(watch, key_of(port.node, "n1"))))
            steps.append(steps_to_count(count))
    assert steps[1] < steps[0] + 5


async def test_a_call_that_times_out_shows_its_line_and_its_caller(cluster):
    await start_ports(cluster, 1, shop)
    (port,) = await start_ports(cluster, 1)
    with trio.move_on_after(1):
        await try_call(port.node, nap, "k", 10, "MARK-argument")
    await trio.sleep(1)
    assert "called by n2, at nap (marked_shop.py:" in (await shown(port, "faults"))["text"]


async def test_each_kind_of_error_of_a_handler_has_its_own_count_and_advice(cluster):
    till = Service("till")

    @till.on("pay")
    async def pay(request: Request, seconds: int) -> None:
        await trio.sleep(seconds)
        raise RuntimeError if seconds else ValueError

    port, _ = await start_ports(cluster, 2, till)
    for number, seconds in enumerate([9, 1, 1, 0, 0, 0]):
        with trio.move_on_after(2), suppress(ValueError):
            await try_call(port.node, pay, f"k{number}", seconds)
    counts = {group["title"]: [case["found"][:6] for case in group["cases"]] for group in await port.groups()}
    assert counts == {
        "Calls time out": ["1 of 6"],
        "Handlers fail": ["2 of 6"],
        "Handlers raise undeclared errors": ["3 of 6"],
    }


@pytest.mark.parametrize(
    ("what", "owner"), [("change", "n2"), ("change in a task", "n1"), ("lock", "n1"), ("run", "n2"), ("stream", "n2")]
)
async def test_a_long_wait_that_ends_at_its_deadline_is_amber_and_hides_no_other_time_out(cluster, owner, what):
    port, other = await start_ports(cluster, 2, app, locks, orders)
    key = key_of(port.node, owner, service="app")
    await buy.start(port.node, "order", "visa", after=1000)
    async with locks.hold(port.node, "door"):
        with trio.move_on_after(3):
            if what == "stream":
                async with port.node.open(watch, key) as items:
                    async for _ in items:
                        pass
            elif what == "lock":
                async with locks.hold(other.node, "door"):
                    pass
            else:
                await try_call(port.node, wait, key, what)
        await trio.sleep(1)
        assert {check: verdict for check, (verdict, *_) in (await port.findings()).items()} == {"polls": "warn"}
    with trio.move_on_after(3):
        await try_call(port.node, wait, key, "bank under a lock")
    await trio.sleep(1)
    assert (await shown(port, "faults"))["text"].startswith("app wait: 1 of ")


async def test_a_handler_that_gets_no_lock_before_its_deadline_is_red(cluster):
    (port,) = await start_ports(cluster, 1, app, locks)
    async with locks.hold(port.node, "door"):
        with trio.move_on_after(3):
            await try_call(port.node, wait, "k", "lock")
        await trio.sleep(1)
        assert (await port.findings())["faults"] == ["bad", "app wait"]


@pytest.mark.parametrize("owner", ["n1", "n2"])
async def test_a_connection_without_free_streams_is_named_with_its_peer_and_handler(cluster, owner):
    async def visit():
        with suppress(CallError):
            async with port.node.open(watch, key_of(port.node, owner)):
                await trio.sleep(9)

    port, other = await start_ports(cluster, 2, app, limits=Limits(streams=40))
    async with background() as start:
        for pause in [0.5] * 18 + [0.25] * 40:
            start(visit)
            await trio.sleep(pause)
        group = await shown(other, "streams")
    assert f"streams to {owner} " in group["text"]
    assert "app watch has most" in group["text"]
    assert "--max-streams" in group["do"]
    await trio.sleep(62)
    assert await other.findings() == {}


@pytest.mark.parametrize("end", ["cordon", "drain", "crash"])
async def test_an_open_stream_that_is_cut_is_amber_only_after_a_planned_move(cluster, end):
    port, other = await start_ports(cluster, 2, app)
    async with port.node.open(watch, key_of(port.node, other.node.name)) as items:
        await anext(items)
        if end == "crash":
            other.member.crash()
        else:
            await (other.node.cordon if end == "cordon" else other.member.drain)()
        with pytest.raises(CallError):
            await anext(items)
    if end == "crash":
        assert (await port.findings())["unserved"] == ["bad", "app watch"]
    else:
        assert await port.findings() == {"cut": ["warn", "app watch"]}
        await shown(port, "cut")


async def test_a_failed_storage_that_ends_a_followed_stream_is_a_fault(cluster):
    (port,) = await start_ports(cluster, 1, app)
    await port.node.call(write, "k")
    async with port.node.follow(watch, "k") as items:
        await anext(items)
        with cluster.storage_away():
            await try_call(port.node, write, "k", "MARK-next")
    assert [row["faults"] for row in (await port.read("/api/cluster"))["handlers"] if row["cmd"] == "watch"] == [1]


async def test_a_retired_service_is_red_only_while_it_is_called_and_its_caller_has_its_name(cluster):
    (port,) = await start_ports(cluster, 1, app)
    (last,) = await start_ports(cluster, 1, shop)
    await last.member.drain()
    await trio.sleep(1)
    assert await port.findings() == {"unoffered": ["warn", "shop"]}
    await trio.sleep(100)
    assert await port.findings() == {}
    await try_call(port.node, relay, "k")
    await trio.sleep(2)
    assert list((await port.findings()).items())[:2] == [
        ("unoffered", ["bad", "shop"]),
        ("faults", ["bad", "app relay"]),
    ]
    assert (await shown(port, "faults"))["do"] == ADVICE_BY_CAUSE["ServiceDown"].do
    await trio.sleep(61)
    assert await port.findings() == {}


async def test_a_retired_service_is_named_while_a_client_calls_it(cluster):
    (port,) = await start_ports(cluster, 1)
    (last,) = await start_ports(cluster, 1, shop)
    await last.member.drain()
    await trio.sleep(120)
    async with connect("n1:7979") as client:
        await try_call(client, put, "MARK-key", "MARK-argument")
        assert (await shown(port, "unoffered"))["text"] == "shop: clients call it"
        await trio.sleep(61)
        assert await port.findings() == {}


async def test_a_misspelt_service_and_a_misspelt_command_are_named(cluster):
    (port,) = await start_ports(cluster, 1, shop)
    for ns in "shop", "shpo":
        with pytest.raises(errors.NoSuchHandler):
            await port.node.request({"ns": ns, "cmd": "ptu", "text": "MARK-argument"})
    assert (await shown(port, "unoffered"))["text"].startswith("shpo: ")
    assert "shop ptu: " in (await shown(port, "unclear"))["text"]


async def test_a_node_with_a_wrong_secret_is_named_while_it_knocks(cluster):
    (port,) = await start_ports(cluster, 1, secret=b"1" * 32)
    place = {"listen": "odd:7979", "network": cluster.network.at("odd"), "host": cluster.network.host("odd")}
    async with open_node(cluster=port.node.cluster, join=["n1:7979"], secret=b"MARK" * 8, **place):
        for pause in 2, 100:
            await trio.sleep(pause)
            assert "another secret" in (await shown(port, "strangers"))["text"]
    await trio.sleep(61)
    assert await port.findings() == {}


@simulated
async def test_another_cluster_on_the_same_laptop_is_no_finding(network):
    routes = AdminRoutes()
    place = {"network": network.at("laptop"), "host": network.host("laptop")}
    async with open_node(shop, instruments=routes.instruments, **place) as node, open_node(cluster="other", **place):
        routes.attach(node)
        await trio.sleep(40)
        assert node.counters()["refused"] > 4
        assert await Port(SimpleNamespace(node=node), routes).findings() == {}


async def test_a_member_that_gossips_without_tcp_is_red(cluster):
    class WithoutTcp:
        def judge(self, packet):
            return Verdict(cut="n3" in (packet.source, packet.target) and packet.kind is not PacketKind.DATAGRAM)

    port, *_ = await start_ports(cluster, 3, shop)
    await port.node.call(put, key_of(port.node, "n3"), "MARK-state")
    with cluster.inject(WithoutTcp()):
        for _ in range(15):
            await trio.sleep(2)
            found = await port.findings()
        assert found == {"unconnected": ["bad", "n3"]}
        assert "evict" in (await shown(port, "unconnected"))["do"]


@pytest.mark.parametrize(("pairs", "cause"), [(["ab", "ba"], "deadlock"), (["aa"], "own turn")])
async def test_a_deadlock_has_its_own_advice(cluster, pairs, cause):
    (port,) = await start_ports(cluster, 1, app)
    async with trio.open_nursery() as nursery:
        for key, other in pairs:
            nursery.start_soon(try_call, port.node, relay, key, other)
    assert (await shown(port, "unclear"))["do"] == ADVICE_BY_CAUSE[cause].do


@pytest.mark.parametrize("options", [{"once": False}, {"once": True}, {"shared": True}], ids=str)
async def test_a_state_that_does_not_load_has_its_own_advice(cluster, options):
    changed = Service("app")
    numbers = changed.own_keys(int, durable=True)

    @changed.on("read", **options)
    async def read(request: Request) -> int:
        return numbers.of(request).state

    (old,) = await cluster.start(1, app)
    await old.node.call(write, "k")
    await old.drain()
    (port,) = await start_ports(cluster, 1, changed)
    await try_call(port.node, read, "k")
    assert (await shown(port, "faults"))["do"] == ADVICE_BY_CAUSE["unreadable"].do


async def test_a_refusal_by_the_access_file_has_its_own_advice_and_a_span(cluster, teams):  # noqa: F811
    teams.write(access_teams.ACCESS.replace('"who", ', ""))
    (owner,) = await start_ports(cluster, 1, access_teams.inventory, tls=teams["inventory"])
    (caller,) = await start_ports(cluster, 1, access_teams.orders, tls=teams["orders"])
    (port,) = await start_ports(cluster, 1, tls=teams["ops"])
    with collecting() as collector, owner.node.observed_by(collector.tracing):
        await try_call(caller.node, access_teams.ask, "k")
        assert collector.only("inventory/who", SpanKind.SERVER).attributes["error.type"] == "AccessRefused"
    group = await shown(port, "unclear")
    assert group["do"] == ADVICE_BY_CAUSE["AccessRefused"].do
    assert await port.findings() == {"unclear": ["warn", "inventory who", "orders ask"]}
    assert "called by n2" in group["text"]


async def test_a_commit_that_a_stalled_loop_delays_is_not_blamed_on_the_database(cluster):
    (port,) = await start_ports(cluster, 1, app)
    await port.node.call(write, "k")
    for is_stalled, check in (True, "lag"), (False, "commit"):
        async with trio.open_nursery() as nursery:
            with cluster.storage_away():
                nursery.start_soon(port.node.call, write, "k", f"MARK-{check}")
                await trio.sleep(0.05)
                if is_stalled:
                    port.member.pause()
                await trio.sleep(1.5)
            if is_stalled:
                port.member.resume()
        await trio.sleep(30)
        assert await port.findings() == {check: ["warn", "app write"]}
        await shown(port, check)
        await trio.sleep(31)


@pytest.mark.crashes_on_purpose
async def test_a_task_that_crashes_is_named(cluster):
    feeds = Service("feeds")

    @feeds.task
    async def poll(node: NodeView) -> None:
        raise RuntimeError("MARK-error")

    (port,) = await start_ports(cluster, 1, feeds)
    await trio.sleep(100)
    assert (await shown(port, "tasks"))["text"] == "n1: the task poll of feeds has raised RuntimeError"


async def test_one_stray_500_is_amber_and_a_failing_route_is_red(cluster):
    port, other = await start_ports(cluster, 2)
    program = counted(web, other.routes.web)
    for statuses, verdict in ([200, 404, 500], "warn"), ([500, 503, 503], "bad"):
        for status in statuses:
            await send_request(program, f"/price/MARK-path?status={status}")
            await send_request(program, "/MARK-path", method="MARK-method")
        await trio.sleep(2)
        assert await port.findings() == {"web": [verdict, "GET /price/{item}"]}
    assert "4 of 6 requests in the last minute got 500 or 503, all on n2" in (await shown(port, "web"))["text"]
    await trio.sleep(60)
    assert await port.findings() == {}


def waiting_program(port):
    program = default_program([app])

    @program.middleware("http")
    async def in_another_task(request, call_next):
        return await call_next(request)

    @program.get("/hang/{item}")
    async def hang(item: str) -> None:
        await trio.sleep_forever()

    @program.get("/call/{what}")
    async def call(what: str) -> None:
        await port.node.call(wait, "k", what)

    return counted(program, port.routes.web)


async def test_a_hung_web_request_is_amber_with_its_line_and_a_long_poll_is_not(cluster):
    (port,) = await start_ports(cluster, 1, app)
    (server,) = await cluster.start(1, web=waiting_program(port))
    await cluster.settled()
    visitor = httpx.AsyncClient(base_url=f"http://{server.web_address}", timeout=100, trust_env=False)
    async with visitor, background() as start:
        for path in "/call/change", "/hang/MARK-path":
            start(visitor.get, path)
        await trio.sleep(28)
        assert await port.findings() == {}
        await trio.sleep(3)
        assert await port.findings() == {"unanswered": ["warn", "GET /hang/{item}"]}
        assert "hang (test_causes.py:" in (await shown(port, "unanswered"))["text"]
        assert len(port.routes.web.unanswered) == 2


async def test_hung_calls_and_requests_are_named_if_their_callers_leave_before_they_are_old(cluster):
    (port,) = await start_ports(cluster, 1, app)
    program = waiting_program(port)
    for count, expected in (9, {}), (1, {"abandoned": ["warn", "app wait", "GET /call/{what}"]}):
        async with background() as start:
            for _ in range(count):
                start(send_request, program, "/call/MARK-path")
            await trio.sleep(5)
        assert await port.findings() == expected
    await shown(port, "abandoned")
    assert not port.routes.web.unanswered


def test_each_error_of_swimring_has_advice_and_one_of_the_program_has_none():
    kinds = {kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, Exception)}
    without_advice = {kind for kind in kinds - {errors.HandlerFailed} if not cause_of(kind.__new__(kind))}
    assert without_advice == {errors.SwimringError, errors.ProtocolError, errors.CallError}  # only bases
    assert not cause_of(type("Unreachable", (Exception,), {})())


async def test_errors_name_their_node_while_no_other_has_them(cluster):
    async def time_out_on(owner):
        with trio.move_on_after(1):
            await try_call(port.node, wait, key_of(port.node, owner), "the bank")
        await trio.sleep(2)
        return (await shown(port, "faults"))["text"]

    port, _ = await start_ports(cluster, 2, app)
    assert ", all on n2; last called by n1" in await time_out_on("n2")
    assert "all on" not in await time_out_on("n1")


async def test_a_hot_key_stands_above_the_faults_that_it_causes(cluster):
    async def keep_calling():
        while True:
            with trio.move_on_after(2):
                await try_call(port.node, nap, "hot", 0.5, "MARK-argument")

    (port,) = await start_ports(cluster, 1, shop)
    async with background() as start:
        for _ in range(8):
            start(keep_calling)
        await trio.sleep(9)
        first, *others = await port.groups()
        assert (first["check"], first["verdict"]) == ("wait", "bad")
        assert first["cases"][0]["subjects"][0]["name"] == "key hot of shop"
        assert first["cases"][0]["found"].endswith(" calls waiting behind nap")
        assert "faults" in [group["check"] for group in others]
