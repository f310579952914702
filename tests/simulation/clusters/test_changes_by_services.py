"""Services that add another service, or remove themselves."""

from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar

import httpx
import pytest
import trio
from fastapi import FastAPI

from swimring import CallError, NodeView, Request, Service

tenant = ContextVar("tenant", default=None)


def retiring(place):
    """Return a service whose code in ``place`` removes it from n1 once an event is set, and its open resources."""
    app = Service("reports")
    is_asked = trio.Event()
    open_on = set()

    async def retire(node, *, here):
        if here == place and node.name == "n1":
            await is_asked.wait()
            await node.remove_service(app)

    declaring = Service("library") if place == "resource of a library" else app

    @app.resource
    @declaring.resource
    @asynccontextmanager
    async def pool(node: NodeView):
        open_on.add(node.name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: retire(node, here="resource" if declaring is app else place))
            yield
            nursery.cancel_scope.cancel()
        open_on.remove(node.name)

    @app.task
    async def consume(node: NodeView) -> None:
        await retire(node, here="task")

    @app.health_check(every=1)
    async def is_well(node: NodeView) -> None:
        if is_asked.is_set():
            await retire(node, here="health check")

    @app.on("retire")
    async def by_call(request: Request) -> None:
        await retire(request.node, here="handler")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: retire(request.node, here="task of a handler"))

    return app, by_call, is_asked, open_on


@pytest.mark.parametrize(
    "place", ["task", "health check", "resource", "resource of a library", "handler", "task of a handler"]
)
async def test_a_service_that_removes_itself_is_removed_and_can_return(cluster, place):
    app, by_call, is_asked, open_on = retiring(place)
    first, _ = await cluster.start(2, app)
    await cluster.settled()
    is_asked.set()
    with suppress(CallError) if place == "task of a handler" else nullcontext():  # the removal cuts that call
        await first.node.peer("n1").call(by_call)
    await trio.sleep(15)
    assert (first.node.service("reports"), open_on) == (None, {"n2"})
    await first.node.add_service(retiring("nowhere")[0])
    await cluster.nothing_left()


async def test_a_node_may_leave_while_a_service_removes_itself(cluster):
    app, _, is_asked, open_on = retiring("task")
    first, _ = await cluster.start(2, app)
    await cluster.settled()
    is_asked.set()
    await trio.sleep(0.1)
    with trio.fail_after(10):
        await first.drain()
    assert open_on == {"n2"}


@pytest.mark.parametrize(("adder", "expected"), [("handler", None), ("task", "ada"), ("program", "ada")])
async def test_the_resources_of_an_added_service_get_the_variables_of_any_code_but_a_call(cluster, adder, expected):
    admin = Service("admin")
    added = Service("reports")
    seen = []

    @added.resource
    @asynccontextmanager
    async def pool(node: NodeView):
        seen.append(tenant.get())
        yield

    async def add(node, *, here):
        if here == adder:
            tenant.set("ada")
            await node.add_service(added)

    @admin.on("add")
    async def by_call(request: Request) -> None:
        await add(request.node, here="handler")

    @admin.task
    async def by_task(node: NodeView) -> None:
        await add(node, here="task")

    (host,) = await cluster.start(1, admin)
    await host.node.call(by_call)
    await add(host.node, here="program")
    await trio.sleep(1)
    assert seen == [expected]


@pytest.mark.slow
async def test_the_resources_of_an_added_service_get_no_variables_of_a_route(cluster):
    added = Service("reports")
    web = FastAPI()
    seen = []

    @added.resource
    @asynccontextmanager
    async def pool(node: NodeView):
        seen.append(tenant.get())
        yield

    @web.post("/add")
    async def add() -> None:
        tenant.set("ada")
        await host.node.add_service(added)

    (host,) = await cluster.start(1, web=web)
    async with httpx.AsyncClient(trust_env=False) as browser:
        await browser.post(f"http://{host.web_address}/add")
    assert seen == [None]
