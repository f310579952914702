"""Event stream of the dashboard."""

from __future__ import annotations

import gc
import json
import math
import tracemalloc
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing

from swimring import Request, Service
from swimring._internal.key_lines import shell_words
from swimring.admin.http import AdminRoutes
from swimring.admin.http.http_types import HttpRequest
from swimring.admin.http.routes import MOST_PAGES
from swimring.admin.http.server import SENT_WITHIN, HttpServer
from tests.support.simulation.simulated_nodes import CheckedShop, Shop, hold, key_of, node_at, simulated
from tests.support.web.http_connection import Talk

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.node import Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@asynccontextmanager
async def shown(
    network: SimulatedNetwork, hosts: str, shop: Shop, *sites: AdminRoutes
) -> AsyncIterator[tuple[list[Node], AdminRoutes]]:
    """Open nodes with admin routes; yield the nodes and the routes of the first."""
    async with trio.open_nursery() as nursery:
        nodes: list[Node] = []
        every = [*sites, *(AdminRoutes(host=network.host(host)) for host in hosts[len(sites) :])]
        for host, site in zip(hosts, every, strict=True):
            settings = {"join": [f"{hosts[0]}:7979"], "instruments": site.instruments}
            nodes.append(await nursery.start(hold, node_at(network, host, shop.service, **settings)))
            site.attach(nodes[-1])
            nursery.start_soon(site.record_events, nodes[-1])
        for node in nodes:
            await node.wait_ring(shop.service, nodes=len(hosts))
        yield nodes, every[0]
        for node in nodes:
            node.hurry()
        nursery.cancel_scope.cancel()


class Page:
    """A page that records its events."""

    def __init__(self) -> None:
        self.events: list[tuple[str, Any]] = []
        self._more = trio.Event()

    async def send(self, data: bytes) -> None:
        name, value = data.decode().rstrip("\n").split("\n")
        self.events.append((name.removeprefix("event: "), json.loads(value.removeprefix("data: "))))
        self._more.set()
        self._more = trio.Event()
        await trio.lowlevel.checkpoint()

    def last(self, name: str) -> Any:
        return next(value for event, value in reversed(self.events) if event == name)

    async def until(self, name: str, look: Any) -> Any:
        """Wait until the latest event of that name fulfils a condition."""
        while not any(event == name for event, _ in self.events) or not look(self.last(name)):
            await self._more.wait()
        return self.last(name)


@asynccontextmanager
async def opened(site: AdminRoutes, **query: str) -> AsyncIterator[Page]:
    body = (await site.respond(HttpRequest(method="GET", path="/api/events", query=query))).body
    assert not isinstance(body, bytes)
    page = Page()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(body, page.send)
        yield page
        nursery.cancel_scope.cancel()


@simulated
async def test_the_first_event_is_hello_and_all_parts_follow(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as ((a, _), site), opened(site) as page:
        cluster = await page.until("cluster", lambda data: len(data["nodes"]) == 2)
        assert page.events[0][0] == "hello"
        assert (page.last("hello")["name"], page.last("hello")["writable"]) == ("a", False)
        assert [member["name"] for member in page.last("members")] == ["a", "b"]
        ring = page.last("ring")
        assert (ring["service"], ring["nodes"], ring["version"]) == ("shop", ["a", "b"], a.ring().version)
        assert ring["arcs"][0][0] == 0
        assert [node["name"] for node in cluster["nodes"]] == ["a", "b"]
        assert {entry["kind"] for entry in page.last("timeline")} >= {"join", "ring"}


@simulated
async def test_ring_and_time_line_change_when_a_node_leaves(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as ((_, b), site), opened(site) as page:
        await page.until("ring", lambda data: len(data["nodes"]) == 2)
        await b.leave()
        ring = await page.until("ring", lambda data: len(data["nodes"]) == 1)
        assert ring["share"] == {"a": 1.0}
        await page.until("timeline", lambda data: any(entry["kind"] == "gained" for entry in data))
        kinds = [entry["kind"] for name, value in page.events if name == "timeline" for entry in value]
        assert "left" in kinds
        assert page.last("members")[1]["status"] == "left"


@simulated
async def test_cordon_and_uncordon_are_on_the_time_line(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as ((_, b), site), opened(site) as page:
        await b.cordon()
        await page.until("members", lambda data: data[1]["takes"] == "cordoned")
        await b.uncordon()
        await page.until("members", lambda data: data[1]["takes"] == "all")
        await trio.sleep(2)
        kinds = [(entry.kind, entry.subject) for entry in site.timeline.since(0)]
        assert kinds.index(("cordon", "b")) < kinds.index(("uncordon", "b"))


@simulated
async def test_a_withdrawn_service_is_on_the_time_line(network: SimulatedNetwork) -> None:
    shop = CheckedShop()
    async with shown(network, "ab", shop) as (_nodes, site), opened(site) as page:
        for broken, withdrawn in (({"b"}, ["shop"]), (set(), [])):
            shop.broken = broken
            await page.until("members", lambda data, expected=withdrawn: data[1]["withdrawn"] == expected)
        await trio.sleep(2)
        assert [entry.text for entry in site.timeline.since(0) if entry.kind in {"withdraw", "return"}] == [
            "b has withdrawn shop: its health check fails", "b offers shop again",
        ]  # fmt: skip


@simulated
async def test_traffic_of_all_nodes_is_added_up(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as ((a, _), site), opened(site) as page:
        for owner, count in (("a", 3), ("b", 5)):
            for _ in range(count):
                await a.call(shop.add, key_of(a, owner), a=1)
        cluster = await page.until("cluster", lambda data: any(one["handled"] == 8 for one in data["handlers"]))
        (handler,) = cluster["handlers"]
        assert (handler["ns"], handler["cmd"], handler["calls"]) == ("shop", "add", 8)
        assert set(handler["on"]) == {"a", "b"}
        assert sum(handler["history"]) == 8
        assert 0 < handler["p50"] <= handler["p99"] < 1


@simulated
@pytest.mark.parametrize(
    "nonsense", [[{"ns": "shop"}], [7], "text", None, [{"ns": "shop", "cmd": "add", "rate": "much"}], {"ns": 1}]
)
async def test_invalid_reports_of_other_versions_are_ignored(network: SimulatedNetwork, nonsense: object) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as ((a, b), site), opened(site) as page:
        b.add_report("traffic", lambda _of: nonsense)
        await a.call(shop.add, key_of(a, "a"), a=1)
        cluster = await page.until("cluster", lambda data: any(one["handled"] == 1 for one in data["handlers"]))
        assert [node["name"] for node in cluster["nodes"]] == ["a", "b"]


@simulated
async def test_a_silent_node_has_an_error_and_delays_no_other_event(
    network: SimulatedNetwork,
) -> None:
    shop = Shop()
    async with shown(network, "abc", shop) as (_, site), opened(site) as page:
        await page.until("cluster", lambda data: len(data["nodes"]) == 3)
        with network.isolate("c"):
            data = await page.until("cluster", lambda data: any("error" in node for node in data["nodes"]))
            assert [node["name"] for node in data["nodes"] if "error" in node] == ["c"]
            await page.until("members", lambda members: members[2]["status"] == "suspect")
            data = await page.until("cluster", lambda data: any(node.get("suspicions") for node in data["nodes"]))
            assert {each["suspect"] for node in data["nodes"] for each in node.get("suspicions", ())} == {"c"}


@simulated
async def test_a_page_that_reconnects_gets_only_new_entries(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as (_, site):
        last = site.timeline.last
        site.timeline.put("ring", "shop", "news")
        async with opened(site, since=str(last)) as page:
            data = await page.until("timeline", lambda _: True)
            assert [entry["text"] for entry in data] == ["news"]
        async with opened(site, since="999999") as page:  # a number from before the node's restart
            assert len(await page.until("timeline", lambda _: True)) == site.timeline.last


@simulated
async def test_all_open_pages_share_one_query(network: SimulatedNetwork) -> None:
    shop, asked = Shop(), 0

    def count(_of: object) -> list[object]:
        nonlocal asked
        asked += 1
        return []

    async with shown(network, "ab", shop) as ((_, b), site):
        b.add_report("traffic", count)
        async with trio.open_nursery() as nursery:
            for _ in range(MOST_PAGES):
                body = (await site.respond(HttpRequest(method="GET", path="/api/events"))).body
                assert not isinstance(body, bytes)
                nursery.start_soon(body, Page().send)
            await trio.sleep(10)
            assert asked <= 6
            assert (await site.respond(HttpRequest(method="GET", path="/api/events"))).status == 503
            nursery.cancel_scope.cancel()
        assert (await site.respond(HttpRequest(method="GET", path="/api/events"))).status == 200


@simulated
async def test_a_page_that_does_not_read_costs_one_event_and_is_disconnected(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "a", shop) as (_, site), trio.open_nursery() as nursery:
        ours, theirs = trio.testing.lockstep_stream_pair()  # sending waits until the other end reads
        began, ended = trio.current_time(), trio.Event()

        async def serve() -> None:
            await HttpServer(site.respond).serve(theirs)
            ended.set()

        nursery.start_soon(serve)
        await Talk(ours).ask("/api/events")
        await trio.sleep(SENT_WITHIN / 2)
        gc.collect()
        tracemalloc.start()
        try:
            before = tracemalloc.get_traced_memory()[0]
            for number in range(20_000):
                site.timeline.put("ring", "shop", f"{number} {'x' * 100}")
                if number % 100 == 0:
                    await trio.sleep(0.001)
            gc.collect()
            grown = tracemalloc.get_traced_memory()[0] - before
        finally:
            tracemalloc.stop()
        assert grown < 1_000_000, grown  # the thousand entries of the time-line
        await ended.wait()
        assert trio.current_time() - began < 2 * SENT_WITHIN
        nursery.cancel_scope.cancel()


@simulated
async def test_keys_of_a_range_are_reported_with_their_rates(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as ((a, _), site):
        key = key_of(a, "b")
        for _ in range(10):
            await a.call(shop.add, key, a=1)
        at = a.ring().position(key) / 2**64

        async def ask(**query: str) -> Any:
            answer = await site.respond(
                HttpRequest(method="GET", path="/api/keys", query={"service": "shop", "node": "b"} | query)
            )
            assert isinstance(answer.body, bytes)
            return json.loads(answer.body)

        whole = await ask()
        assert (whole["keys"], [name for name, _ in whole["busiest"]]) == (1, [key])
        assert whole["rate"] == pytest.approx(whole["busiest"][0][1])
        assert (await ask(start=str(at - 1e-9), end=str(at + 1e-9)))["keys"] == 1
        assert (await ask(start="0", end=str(at - 1e-9)))["keys"] == 0
        assert "error" in await ask(start="nonsense")
        assert "error" in await ask(node="nobody")


@simulated
async def test_running_calls_of_a_key_are_found_on_all_nodes(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "ab", shop) as ((a, _), site), trio.open_nursery() as nursery:
        key = key_of(a, "b")
        nursery.start_soon(a.call, shop.nap, key, 60.0)
        await shop.opened.wait()
        answer = await site.respond(HttpRequest(method="GET", path="/api/running", query={"key": key}))
        assert isinstance(answer.body, bytes)
        on_a, on_b = json.loads(answer.body)
        assert on_a == {"name": "a", "running": []}
        assert (on_b["name"], on_b["running"][0]["cmd"], on_b["running"][0]["peer"]) == ("b", "nap", "a")
        assert "60" not in json.dumps(on_b["running"][0]["where"])  # no arguments
        nursery.cancel_scope.cancel()


@simulated
async def test_the_time_line_can_be_downloaded_as_json(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with shown(network, "a", shop) as (_, site):
        stream = await site.respond(HttpRequest(method="GET", path="/api/events"))
        assert stream.headers["X-Accel-Buffering"] == "no", "nginx would send events in bursts"
        answer = await site.respond(HttpRequest(method="GET", path="/api/timeline"))
        assert "attachment" in answer.headers["Content-Disposition"]
        assert isinstance(answer.body, bytes)
        data = json.loads(answer.body)
        assert data["node"] == "a"
        assert [entry["number"] for entry in data["entries"]] == list(range(1, site.timeline.last + 1))


@simulated
async def test_members_and_time_line_precede_the_first_report_also_beside_another_page(network):
    async with shown(network, "ab", Shop()) as (_, site), opened(site) as other:
        await other.until("cluster", bool)
        for _ in range(5):
            async with opened(site) as page:
                await page.until("cluster", bool)
            names = [name for name, _ in page.events]
            assert {"members", "timeline"} <= set(names[: names.index("cluster")])


@simulated
async def test_a_page_that_has_counted_the_entries_of_another_process_gets_all(network):
    async with shown(network, "ab", Shop()) as ((a, _), site):
        for process, first in (f"a {a.me.generation}", 2), (f"a {a.me.generation - 1}", 1):
            async with opened(site, since="1", of=process) as page:
                assert (await page.until("timeline", bool))[0]["number"] == first


@simulated
async def test_unlimited_memory_is_valid_json_and_a_binary_key_can_be_looked_up_as_it_is_listed(network):
    shop = SimpleNamespace(service=Service("shop"))
    carts = shop.service.own_keys(list[str], memory=math.inf, replicas=0)
    key = b"\x9f\xf0"

    @shop.service.on("add", once=False)
    async def add(request: Request) -> None:
        carts.of(request).state.append("tea")
        await carts.of(request).checkpoint()

    async def get(path, **query):
        response = await site.respond(HttpRequest(method="GET", path=path, query=query))
        return json.loads(response.body, parse_constant=pytest.fail)

    async with shown(network, "a", shop) as ([a], site):
        await a.call(add, key)
        [[_, listed]] = (await get("/api/cluster"))["nodes"][0]["ownership"]["open"]
        assert (await get("/api/lookup", key=listed))["position"] == str(a.ring().position(key))
        assert (await get("/api/key", service="shop", key=listed))["words"] == shell_words("shop", key)


@simulated
async def test_running_and_busy_keys_are_listed_as_the_routes_read_them(network):
    shop = SimpleNamespace(service=Service("shop"))
    keys = {"plain", b"\x9f", json.dumps("two\nlines")}

    @shop.service.on("wait")
    async def wait(request: Request) -> None:
        await trio.sleep(5)

    async def get(path, **query):
        return json.loads((await site.respond(HttpRequest(method="GET", path=path, query=query))).body)

    async with shown(network, "a", shop) as ([a], site):
        await get("/api/cluster")
        async with trio.open_nursery() as calls:
            for key in keys:
                calls.start_soon(a.call, wait, key)
            await trio.sleep(1)
            listed = {call["key"] for call in (await get("/api/running"))[0]["running"]}
            for key in listed:
                assert [call["key"] for call in (await get("/api/running", key=key))[0]["running"]] == [key]
        assert {key for key, _ in (await get("/api/keys", service="shop"))["busiest"]} == listed
        found = [await get("/api/lookup", key=key) for key in listed]
        assert {each["key"] for each in found} == listed
        assert {each["position"] for each in found} == {str(a.ring().position(key)) for key in keys}


@simulated
async def test_a_ring_with_too_many_ranges_says_that_it_is_cut(network):
    async with shown(network, "a", Shop()) as ([a], site):
        for weight, is_cut in (1, False), (48, True):
            await a.update(weight=weight)
            await trio.sleep(5)
            ring = json.loads((await site.respond(HttpRequest(method="GET", path="/api/ring", query={}))).body)
            assert ring["truncated"] == is_cut == (int(ring["arcs"][-1][1]) < 2**64 - 1)


@simulated
async def test_members_and_time_line_are_never_older_than_a_report(network):
    """A user who follows a finding at once gets a view of the node, which the page draws only once."""
    async with shown(network, "ab", Shop()) as (_, site), opened(site) as page:
        with network.isolate("b"):  # so a report waits for b, until the moment when b is declared dead
            await page.until("cluster", lambda data: any(each["check"] == "dead" for each in data["findings"]))
            assert page.last("members")[1]["status"] == "dead"
            entries = [entry["text"] for name, value in page.events if name == "timeline" for entry in value]
            assert "b is dead" in entries
