from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring import NodeView, Request, Service
from swimring.admin.http import AdminRoutes, Stage, open_admin
from swimring.admin.http.http_types import HttpRequest
from swimring.observe.metrics import Metrics
from swimring.recipes import Run, Schedule
from tests.support.simulation.simulated_nodes import CheckedShop, Shop, node_at, nodes_at, simulated
from tests.support.system.free_ports import free_port

if TYPE_CHECKING:
    from swimring.admin.http.http_types import HttpResponse
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow

PROBES = ["/livez", "/startupz", "/readyz"]


async def get(site: AdminRoutes, path: str, **query: str) -> HttpResponse:
    return await site.respond(HttpRequest(method="GET", path=path, query=query))


def content(response: HttpResponse) -> Any:
    assert isinstance(response.body, bytes)
    return json.loads(response.body)


@pytest.mark.parametrize(
    ("stage", "answers"),
    [(Stage.STARTING, [200, 503, 503]), (Stage.SERVING, [200, 200, 200]), (Stage.LEAVING, [200, 200, 503])],
)
async def test_each_stage_has_its_responses_to_the_probes(stage: Stage, answers: list[int]) -> None:
    site = AdminRoutes()
    site.health.enter(stage)
    assert [(await get(site, path)).status for path in PROBES] == answers


@simulated
async def test_the_start_up_probe_names_the_resource_that_is_being_opened(network: SimulatedNetwork) -> None:
    site, service = AdminRoutes(), Service("shop")

    @service.resource
    @asynccontextmanager
    async def stock(node: NodeView) -> AsyncIterator[None]:
        answer = await get(site, "/startupz")
        assert (answer.status, content(answer)["because"]) == (503, "it opens stock of shop")
        yield

    async with node_at(network, "a", service, instruments=site.instruments):
        assert "because" not in content(await get(site, "/startupz"))


async def probe(site: AdminRoutes) -> tuple[list[int], str]:
    """Return the statuses of the three probes, and the reason why the node is not ready."""
    answers = [await get(site, path) for path in PROBES]
    return [answer.status for answer in answers], content(answers[2]).get("because", "")


async def test_an_admin_address_without_a_port_has_the_default_port(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    monkeypatch.setattr("swimring.admin.http.startup.PORT", port)
    async with open_admin("127.0.0.1", AdminRoutes()) as url:
        assert url == f"http://127.0.0.1:{port}/"


@simulated
async def test_the_first_node_of_a_cluster_or_service_is_ready_at_once(
    network: SimulatedNetwork,
) -> None:
    alone, new = AdminRoutes(), AdminRoutes()
    async with nodes_at(network, "a", Shop().service) as (a,):
        alone.attach(a)
        assert await probe(alone) == ([200, 200, 200], "")
        async with node_at(network, "b", Shop("bank").service, join=["a:7979"]) as b:
            new.attach(b)
            assert await probe(new) == ([200, 200, 200], "")


@simulated
async def test_an_isolated_node_stays_alive_and_ready(network: SimulatedNetwork) -> None:
    site = AdminRoutes()
    async with nodes_at(network, "abc", Shop().service) as (a, *_):
        site.attach(a)
        with network.isolate("a"):
            await trio.sleep(60)
            assert await probe(site) == ([200, 200, 200], "")


@simulated
async def test_a_node_that_joins_gradually_is_ready_after_the_last_step(network: SimulatedNetwork) -> None:
    shop, site = Shop(), AdminRoutes()
    async with nodes_at(network, "ab", shop.service):
        async with node_at(network, "c", shop.service, join=["a:7979"], gradual=True) as c:
            site.attach(c)
            statuses, because = await probe(site)
            assert (statuses, "of its keys" in because) == ([200, 200, 503], True)
            await trio.sleep(10)
            assert await probe(site) == ([200, 200, 200], "")


@simulated
async def test_a_cordoned_or_draining_node_is_not_ready(
    network: SimulatedNetwork,
) -> None:
    site = AdminRoutes()
    async with nodes_at(network, "ab", Shop().service) as (a, _b):
        site.attach(a)
        await a.cordon()
        assert await probe(site) == ([200, 200, 503], "it is cordoned")
        await a.uncordon()
        assert await probe(site) == ([200, 200, 200], "")
        await a.ask_to_drain()
        assert await probe(site) == ([200, 200, 503], "it drains")


@simulated
async def test_a_node_is_not_ready_while_a_service_is_withdrawn_but_while_its_check_fails(
    network: SimulatedNetwork,
) -> None:
    shop, site, other = CheckedShop(), AdminRoutes(Metrics()), AdminRoutes()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        site.attach(a)
        other.attach(b)
        shop.broken = {"a"}
        await b.wait_ring("shop", nodes=1)
        shop.broken = {"a", "b"}
        await trio.sleep(10 * shop.every)
        reason = "it has withdrawn shop: stock_answers failed with ConnectionError"
        assert await probe(site) == ([200, 200, 503], reason)
        assert b._wiring.health_checker.health[0].errors == {"stock_answers": "ConnectionError"}
        assert await probe(other) == ([200, 200, 200], "")
        assert b'swimring_service_withdrawn{service="shop"} 1.0' in (await get(site, "/metrics")).body
        shop.broken = set()
        await b.wait_ring("shop", nodes=2)
        assert await probe(site) == ([200, 200, 200], "")


async def test_a_starting_node_has_no_members_to_show() -> None:
    assert (await get(AdminRoutes(), "/api/members")).status == 503


async def test_without_metrics_their_page_names_the_extra() -> None:
    response = await get(AdminRoutes(), "/metrics")
    assert response.status == 404
    assert "swimring[metrics]" in content(response)["error"]


async def test_unknown_pages_and_methods_are_refused() -> None:
    site = AdminRoutes()
    assert (await site.respond(HttpRequest(method="POST", path="/api/members"))).status == 405
    assert (await get(site, "/api/orders/drain")).status == 405
    assert (await get(site, "/../etc/passwd")).status == 404
    for method, path, allowed in [
        ("POST", "/api/members", "GET, HEAD"),
        ("DELETE", "/livez", "GET, HEAD"),
        ("GET", "/api/orders/drain", "POST"),
    ]:
        refused = await site.respond(HttpRequest(method=method, path=path))
        assert (refused.status, refused.headers["Allow"]) == (405, allowed)


@simulated
async def test_members_ring_owner_and_node_are_served_as_json(network: SimulatedNetwork) -> None:
    shop, site = Shop(), AdminRoutes(Metrics())
    async with nodes_at(network, "ab", shop.service) as (a, b):
        site.attach(a)
        members = content(await get(site, "/api/members"))
        assert [(member["name"], member["status"]) for member in members] == [("a", "alive"), ("b", "alive")]

        ring = content(await get(site, "/api/ring"))
        assert ring["share"] == a.ring().share()
        assert {owner for _, _, owner in ring["arcs"]} == {"a", "b"}
        assert (ring["arcs"][0][0], ring["arcs"][-1][1]) == ("0", str(2**64))

        found = content(await get(site, "/api/lookup", key="k1"))
        assert found["owner"] == a.lookup("k1").name
        assert found["position"] == str(a.ring().position("k1"))

        told = content(await get(site, "/api/node"))
        assert (told["name"], told["services"], told["owned"]["shop"]) == ("a", ["shop"], a.ring().share()["a"])
        assert b'swimring_members{state="alive"} 2.0' in bytes((await get(site, "/metrics")).body)  # type: ignore[arg-type]
        assert b.name == "b"


@simulated
async def test_an_invalid_query_is_a_client_error(network: SimulatedNetwork) -> None:
    shop, site = Shop(), AdminRoutes()
    async with nodes_at(network, "a", shop.service) as (a,):
        site.attach(a)
        response = await get(site, "/api/lookup", key="k" * 2000)
        assert response.status == 400
        assert "key" in content(response)["error"]
        assert content(await get(site, "/api/lookup"))["error"].startswith("which key?")
        for path in ("/api/ring", "/api/lookup"):
            response = await get(site, path, service="shpo", key="k1")
            assert "no member offers service 'shpo'; offered: shop" in content(response)["error"]


@simulated
@pytest.mark.crashes_on_purpose
async def test_jobs_have_rows_by_name_and_neither_they_nor_streams_are_the_percentile_of_all_calls(
    network: SimulatedNetwork,
) -> None:
    site, shop, jobs = AdminRoutes(), Shop(), Schedule("jobs", replicas=1)

    @jobs.run("report", every=3600)
    async def report(run: Run) -> None:
        await trio.sleep(25)

    @jobs.run("import", every=3600)
    async def fail(run: Run) -> None:
        raise ValueError

    @shop.service.on("news")
    async def news(request: Request) -> AsyncIterator[int]:
        await trio.sleep(9)
        yield 1

    async with node_at(network, "a", shop.service, jobs, instruments=site.instruments) as node:
        site.attach(node)
        for name in ("report", "import"):
            await jobs.start(node, name)
        async with node.open(news, "k") as items:
            assert [item async for item in items] == [1]
        await node.call(shop.nap, "k", 0.5)
        await trio.sleep(20)
        cluster = content(await get(site, "/api/cluster"))
    rows = {row["cmd"]: row for row in cluster["handlers"]}
    assert "reminder run" not in rows
    assert (rows["job report"]["p99"], rows["job report"]["failed"]) == (pytest.approx(25, rel=0.1), 0)
    assert rows["job import"]["failed"] == 1
    assert cluster["p99"] == pytest.approx(0.5, rel=0.1)
