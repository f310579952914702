"""A user's tests, in each of which an assertion fails. `tests/testing/test_hidden_errors.py` runs them."""

import signal
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from starlette.applications import Starlette
from starlette.routing import Route

from swimring import Reminder, Request, Service, SwimringError

PLACES = [
    "test", "fixture", "fixture-task", "handler", "cast", "reminder", "resource-task", "key-resource-task", "route",
    "lifespan", "load", "process", "beside",
]  # fmt: skip
ENDS = ["return", "cancelled-teardown", "drain"]
CASES = [
    *((place, end, "assert") for place in PLACES for end in ENDS),
    *((place, "return", how) for place in PLACES for how in ("pytest.fail", "slow-clean-up")),
    *((place, "drain", "when-stopped") for place in PLACES if place not in ("test", "fixture")),
]


@pytest.fixture
def check(place, how):
    """A function for all places, which fails in that of this case."""

    async def check(here):
        if here != place:
            return
        try:
            await trio.sleep(1000 if how == "when-stopped" else 0.5)
        finally:
            try:
                if how == "pytest.fail":
                    pytest.fail("planted")
                raise AssertionError("planted")
            finally:
                if how == "slow-clean-up":
                    with trio.CancelScope(shield=True):
                        await trio.sleep(5)

    return check


@pytest.fixture
async def feed(nursery, end):
    yield
    if end == "cancelled-teardown":
        nursery.cancel_scope.cancel()
        await trio.lowlevel.checkpoint()


@pytest.fixture
async def checking(feed, nursery, check):
    nursery.start_soon(check, "fixture-task")
    yield
    await check("fixture")


@asynccontextmanager
async def running(*task):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(*task)
        yield
        nursery.cancel_scope.cancel()


def service_with(check):
    app = Service("shop")
    carts = app.own_keys(int, replicas=0)

    @app.resource
    @asynccontextmanager
    async def pool(node):
        async with running(check, "resource-task"):
            yield

    @carts.resource
    @asynccontextmanager
    async def room(request: Request):
        async with running(check, "key-resource-task"):
            yield

    @app.on("visit")
    async def visit(request: Request, here: str) -> None:
        await carts.of(request).remind("later", after=0)
        await check(here)

    @carts.on_reminder("later", once=False)
    async def later(request: Request, reminder: Reminder[None]) -> None:
        await check("reminder")

    return app


def web_with(check):
    async def page(request):
        await check("route")

    return Starlette(routes=[Route("/", page)], lifespan=lambda _: running(check, "lifespan"))


@pytest.mark.parametrize(("place", "end", "how"), CASES)
async def test_it(cluster, checking, check, place, end):
    async def act(node, number):
        if number == 1:
            await check("load")

    async def call():
        with suppress(SwimringError):
            await only.node.request(message)

    async def program():
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            async with running(check, "process"):
                await anext(signals)

    message = {"ns": "shop", "cmd": "visit", "key": "ada", "here": "cast" if place == "cast" else "handler"}
    [only] = await cluster.start(1, service_with(check), web=web_with(check), beside=lambda _: check("beside"))
    process = await cluster.run("browser", program)
    async with await trio.open_tcp_stream("n1", 8000) as browser, cluster.load(act, rate=20, patience=8, only=[0, 1]):
        if place == "route":
            await browser.send_all(b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n")
        elif place == "cast":
            await only.node.cast(message)
        else:
            await cluster.run("caller", call)
        await check("test")
        await trio.sleep(0.6)
        if end == "drain":
            await process.drain()
            await only.drain()
