"""The conditions that the manual gives for routes whose requests are repeated, or arrive during a roll."""

from dataclasses import dataclass
from typing import Annotated

import pytest
import trio
from fastapi import FastAPI, Header

from swimring import InvalidRequest, Request, Service, asgi, upgrade
from tests.support.suite.page_programs import program_of
from tests.support.web.asgi_program import RunningProgram

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


@pytest.mark.parametrize(("path", "counts"), [("/visits/home", [1, 2]), ("/named/home", [1, 1])])
async def test_a_retried_request_counts_once_only_if_its_route_passes_the_header_on(cluster, path, counts):
    visits = program_of("howto/run-in-a-web-server.md", "# web.py")
    [one] = await cluster.start(1, visits.app)

    @visits.web.post("/named/{page}")
    async def visit(page: str, idempotency_key: Annotated[str, Header()]) -> int:
        return await one.node.repeated_as(idempotency_key).call(visits.count, page)

    visits.web.state.swimring = one.node
    site = RunningProgram(visits.web, {})
    assert [(await site.post(path, idempotency_key="4711")).json for _ in range(2)] == counts


@pytest.mark.parametrize(("has_suffix", "adds_time", "cups"), [(False, False, 1), (True, False, 2), (True, True, 2)])
async def test_the_calls_of_a_route_need_own_names_and_lasting_arguments(cluster, has_suffix, adds_time, cups):
    app, web = Service("tabs"), FastAPI()
    tabs = app.own_keys(list[float], durable=True)

    @app.on("add", once=True)
    async def add(request: Request, at: float) -> int:
        tabs.of(request).state.append(at)
        return len(tabs.of(request).state)

    @web.post("/two-cups")
    async def order(idempotency_key: Annotated[str, Header()]) -> int:
        for cup in range(2):
            name = f"{idempotency_key} {cup}" if has_suffix else idempotency_key
            total = await one.node.repeated_as(name).call(add, "table", trio.current_time() if adds_time else 0.0)
        return total

    [one] = await cluster.start(1, app)
    site = RunningProgram(web, {})
    await site.post("/two-cups", idempotency_key="4711")
    if adds_time:
        with pytest.raises(InvalidRequest, match="with other arguments"):
            await site.post("/two-cups", idempotency_key="4711")
    else:
        assert (await site.post("/two-cups", idempotency_key="4711")).json == cups
    assert await one.node.call(add, "table", 0.0) == cups + 1


@pytest.mark.parametrize(("entrance", "cents"), [("old", 50_000), ("new", 500)])
async def test_a_page_has_to_send_the_unit_of_the_node_that_answers(cluster, entrance, cents):
    changes = program_of("howto/change-a-class.md", "# changes.py")

    @dataclass
    class InEuros:
        price: int

    @upgrade(2, changes.to_cents, down=changes.to_euros)
    @dataclass
    class InCents:
        price: int

    def program(kind):
        app = Service("orders")

        @app.on("place")
        async def place(request: Request, order: kind) -> int:
            return order.price

        return app

    programs, web = {"old": program(InEuros), "new": program(InCents)}, FastAPI()
    await cluster.start(1, programs["new"])
    [one] = await cluster.start(1)
    await cluster.settled()
    web.state.swimring = one.node
    web.include_router(asgi.routes(programs[entrance], any_key=True))
    assert (await RunningProgram(web, {}).post("/orders/place", {"order": {"price": 500}})).json == cents
