"""The conditions that the manual gives for the URLs of routes, and for their guards."""

from collections.abc import AsyncIterator
from urllib.parse import quote

import pytest
import trio
from fastapi import Depends, FastAPI

from swimring import Request, asgi
from swimring.recipes import KeyValue, Topics
from tests.support.suite.page_programs import program_of
from tests.support.web.asgi_program import RunningProgram

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


async def ada() -> str:
    return "ada"


async def serve(cluster, service, **given):
    [one] = await cluster.start(1, service)
    web = FastAPI()
    web.state.swimring = one.node
    web.include_router(
        asgi.routes(service, given=given, any_key="key" not in given), dependencies=[*map(Depends, given.values())]
    )
    return one.node, RunningProgram(web, {})


async def items_of(site, url):
    items = []
    async with site.connect("GET", url) as page:
        with trio.move_on_after(3):
            while event := await page.event():
                if event.name != "position":
                    items.append(event.data)
    return items


@pytest.mark.parametrize(("encode", "count"), [(str, 0), (quote, 1)])
async def test_a_wildcard_in_a_url_has_to_be_encoded(cluster, encode, count):
    _, site = await serve(cluster, Topics("news", str, keep=10))
    await site.post("/news/send", {"topic": "shop/tea", "payload": "harvest"})
    assert len(await items_of(site, "/news/messages?last=10&filters=" + encode('["shop/+"]'))) == count


async def test_a_stream_with_a_given_key_refuses_several(cluster):
    async def key_of_ada(key: str) -> str:
        return f"ada/{key}"

    _, site = await serve(cluster, KeyValue("prices", int, replicas=1), key=key_of_ada)
    await site.post("/prices/put?key=tea", {"value": 1})
    await site.post("/prices/put?key=milk", {"value": 2})
    assert await items_of(site, "/prices/watch?key=milk") == [2]
    assert (await site.fetch("GET", "/prices/watch?key=tea&key=milk")).status == 422


@pytest.mark.parametrize(("checks_each", "event"), [(False, "message"), (True, "problem")])
@pytest.mark.loses_data_on_purpose
async def test_a_stream_has_to_check_the_guest_of_each_state(cluster, checks_each, event):
    tabs = program_of("guide/state.md", "# tabs.py")

    @tabs.app.on("drinks", idempotent=True, shared=True)
    async def drinks(request: Request, guest: str) -> AsyncIterator[list[str] | None]:
        own = tabs.tabs.of(request)
        if own.exists and own.state.guest != guest:
            raise PermissionError
        async for tab in own.changes():
            if checks_each and tab and tab.guest != guest:
                raise PermissionError
            yield tab and tab.drinks

    node, site = await serve(cluster, tabs.app, guest=ada)
    async with site.connect("GET", "/tabs/drinks?key=table") as page:
        assert (await page.event()).data is None
        await node.call(tabs.open_tab, "table", "bob")
        assert (await page.event()).name == event


@pytest.mark.parametrize(("url", "status"), [("/api/visits/count?key=home", 403), ("/visits/home", 200)])
async def test_only_generated_routes_refuse_other_sites(cluster, url, status):
    visits = program_of("howto/run-in-a-web-server.md", "# web.py")
    [one] = await cluster.start(1, visits.app)
    visits.web.state.swimring = one.node
    visits.web.include_router(asgi.routes(visits.count, any_key=True), prefix="/api")
    assert (await RunningProgram(visits.web, {}).post(url, sec_fetch_site="cross-site")).status == status
