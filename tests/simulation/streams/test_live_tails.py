"""A stream of the records "from now on" misses none, although it breaks before the first."""

from collections.abc import AsyncIterator

import pytest
import trio
from fastapi import FastAPI

from swimring import Request, Service, asgi
from tests.support.web.asgi_program import RunningProgram

app = Service("builds")
builds = app.own_keys(int, durable=True)
steps = builds.records("steps", str)


@app.on("note", once=True)
async def note(request: Request, text: str) -> None:
    builds.of(request).state = steps.of(request).append(text)


@app.on("tail", idempotent=True, shared=True)
async def tail(request: Request, greets: bool = False) -> AsyncIterator[str]:
    if greets:
        yield "hello"
    async for record in steps.of(request).follow(steps.of(request).last_id):
        yield record.value


@pytest.mark.parametrize("greets", [False, True])
@pytest.mark.parametrize("earlier", [[], ["old"]], ids=str)
async def test_follow_goes_on_where_the_first_call_has_begun(cluster, earlier, greets):
    machines = await cluster.start(2, app)
    (reader,) = await cluster.start(1)
    await cluster.settled()
    for text in earlier:
        await reader.node.call(note, "nightly", text)
    (owner,) = (machine for machine in machines if machine.node.owns("nightly", service="builds"))
    async with reader.node.follow(tail, "nightly", greets) as items:
        if greets:
            assert await anext(items) == "hello"
        with trio.move_on_after(1):
            pytest.fail(await anext(items))
        owner.crash()
        for text in "ab":
            await reader.node.call(note, "nightly", text)
        expected = ["hello"] * greets + ["a", "b"]
        with trio.fail_after(30):
            assert [await anext(items) for _ in expected] == expected
        assert items.gaps == greets


@pytest.mark.quick
async def test_a_page_gets_its_position_before_the_first_record(cluster):
    (machine,) = await cluster.start(1, app)
    web = FastAPI()
    web.state.swimring = machine.node
    web.include_router(asgi.routes(tail, any_key=True))
    site = RunningProgram(web, {})
    await machine.node.call(note, "nightly", "old")
    async with site.connect("GET", "/builds/tail?key=nightly") as page:
        opening = await page.event()
    await machine.node.call(note, "nightly", "new")
    async with site.connect("GET", "/builds/tail?key=nightly", last_event_id=opening.id) as page:
        assert (opening.name, (await page.event()).data) == ("position", "new")
