"""What a call uses is its own until it ends: its task, a committed state, and the background tasks of its node."""

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

import pytest
import trio

from swimring import CallError, Request, Service, SwimringError

KINDS = {
    "plain": {"once": False},
    "once": {"once": True, "cancellable": True},
    "outlasting": {"once": True, "cancellable": False},
}


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("place", [None, {"replicas": 1}, {"durable": True}], ids=["no state", "memory", "durable"])
async def test_calls_share_a_few_workers(cluster, place, waits):
    """A cycle of references inside swimring would make each task look kept, and cost a new one for each call."""
    app, tasks = Service("sums"), []

    async def add(request: Request) -> None:
        tasks.append(trio.lowlevel.current_task()._counter)
        if place:
            request.own.state += 1
        if waits:
            await trio.sleep(0.01)

    if place:
        app.own_keys(int, **place)
    handlers = [app.on(kind, **options)(add) for kind, options in KINDS.items() if place or not options["once"]]
    nodes = await cluster.start(2, app)
    for handler in handlers:
        tasks.clear()
        for number in range(60):
            await nodes[number % 2].node.call(handler, "ada")
        assert len(set(tasks)) <= 6, handler


@pytest.mark.parametrize("waits", [False, True])
async def test_a_task_that_a_handler_has_left_in_a_limiter_serves_no_further_call(cluster, waits):
    app, limiter = Service("jobs"), trio.CapacityLimiter(100)

    @app.on("take")
    async def take(request: Request) -> None:
        limiter.acquire_nowait()  # raises if this task has a token already
        if waits:
            await trio.sleep(0.01)

    nodes = await cluster.start(2, app)
    for number in range(10):
        await nodes[number % 2].node.call(take, "ada")
    async with trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(nodes[number % 2].node.call, take, "ada")
    assert limiter.borrowed_tokens == 20


@pytest.mark.parametrize("kind", ["waits", "streams", "default", "pure", "only own key"])
async def test_a_handler_that_can_act_outside_begins_on_a_committed_state(cluster, kind):
    app, seen = Service("orders"), []
    orders = app.own_keys(int, durable=True)

    @app.on("pay", once=False)
    async def pay(request: Request) -> None:
        orders.of(request).state += 1

    async def look(request: Request) -> None:
        seen.append(orders.of(request).kept)

    async def ship(request: Request) -> None:
        seen.append(orders.of(request).kept)
        await trio.sleep(0.01)

    async def stream(request: Request) -> AsyncIterator[None]:
        seen.append(orders.of(request).kept)
        yield

    register = app.default if kind == "default" else app.on("ship", pure=kind == "pure")
    handler = register({"streams": stream, "only own key": look}.get(kind, ship))
    (one,) = await cluster.start(1, app)
    await one.node.call(pay, "ada")
    with cluster.slow_storage(0.3, 0.3):
        async with trio.open_nursery() as nursery:
            for _ in range(2):  # the second write waits behind the first
                nursery.start_soon(one.node.call, pay, "ada")
                await trio.sleep(0.05)
            if kind == "streams":
                async with one.node.open(handler, "ada") as items:
                    await anext(items)
            else:
                await one.node.request({"ns": "orders", "cmd": "ship", "key": "ada"})
    assert seen == [kind not in {"pure", "only own key"}]


@pytest.mark.parametrize("way", ["drain", "leave", "remove_service"])
@pytest.mark.parametrize(
    ("lasts", "idempotent", "kept_for"),
    [(15, False, 15), (100, False, 20), (15, True, 0)],
    ids=["write", "hung", "read"],
)
async def test_background_tasks_outlast_running_writes_for_half_of_drain_within(
    cluster, way, lasts, idempotent, kept_for
):
    app, ended = Service("mail"), []

    @app.task
    async def deliver(_node) -> None:
        try:
            await trio.sleep_forever()
        finally:
            ended.append(trio.current_time())

    @app.on("send", idempotent=idempotent)
    async def send(request: Request) -> None:
        await trio.sleep(lasts)

    async def call():
        with suppress(CallError):
            await one.node.call(send)

    (one,) = await cluster.start(1, app, drain_within=40)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await trio.sleep(0.1)
        began = trio.current_time()
        await {"drain": one.drain, "leave": one.node.leave, "remove_service": lambda: one.node.remove_service("mail")}[
            way
        ]()
        await trio.sleep_until(began + 30)
        nursery.cancel_scope.cancel()
    assert ended == [pytest.approx(began + kept_for, abs=4)]


@pytest.mark.parametrize("way", ["drain", "leave", "remove_service"])
@pytest.mark.parametrize("action", ["call", "call without a key", "long poll", "broadcast", "lookup"])
async def test_a_task_that_outlasts_its_service_ends_where_it_would_fail(cluster, caplog, way, action):
    app, failures, ended = Service("mail"), [], {}
    app.own_keys(int, durable=True)

    @app.on("wait")
    async def wait(request: Request, seconds: float) -> None:
        await trio.sleep(seconds)

    async def work(node):
        match action:
            case "call" | "call without a key":
                await node.within(1).call(wait, "k" if action == "call" else None, 0)
            case "long poll":
                await node.call(wait, None, 50)
            case "broadcast":
                await node.broadcast("load")

    @app.task
    async def take_work(node) -> None:
        while True:
            await trio.sleep(0.5)
            if action == "lookup" and way != "remove_service":
                node.lookup("k")
            try:
                await work(node)
            except (SwimringError, trio.TooSlowError) as error:
                failures.append(error)

    @app.task
    async def hold_connection(node) -> None:
        try:
            await trio.sleep_forever()
        finally:
            ended["connection"] = trio.current_time()

    (one,) = await cluster.start(1, app, drain_within=40)
    await cluster.start(1, Service("front"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.node.call, wait, None, 12)  # as of a web request, which needs the connection
        await trio.sleep(1.2)
        began = trio.current_time()
        await {"drain": one.drain, "leave": one.node.leave}.get(way, partial(one.node.remove_service, "mail"))()
    await trio.sleep(0.1)
    assert (failures, "crashed" in caplog.text) == ([], False)
    assert ended["connection"] - began == pytest.approx(10.8, abs=0.1)
