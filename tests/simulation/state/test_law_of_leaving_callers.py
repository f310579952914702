"""The law of the turn for a caller that leaves: each way to leave, at each ``await`` of each kind of handler.

Each key has the name of a step, which its handler puts off until just before the caller leaves.
"""

import math
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import suppress

import httpx
import pytest
import trio
from fastapi import FastAPI

from swimring import CallError, NodeClosed, Reminder, Request, Service, asgi
from swimring.mux import Limits

STEPS = ["charge", "reserve", "read", "remind", "mail", "end"]
"""Each begins a wait: for a provider, another key, the records, a commit, a provider again, and the last commit."""


class Shop:
    def __init__(self):
        self.app = app = Service("shop")
        self.stock = stock = Service("stock")
        orders, taken = app.own_keys(int, durable=True), stock.own_keys(int, durable=True)
        notes = orders.records("notes", str)
        self.steps = defaultdict(list)
        self.ended = {}
        self.leaves_at, self.lead = 0, 0.1
        self.reminded = []

        @stock.on("reserve", once=True)
        async def reserve(request: Request) -> None:
            taken.of(request).state += 1

        @orders.on_reminder("ship", once=False)
        async def ship(request: Request, _reminder: Reminder) -> None:
            self.reminded.append(request.key)

        async def buy(request: Request) -> None:
            async def begin(step):
                if step == request.key:
                    assert trio.current_time() < self.leaves_at - self.lead
                    await trio.sleep_until(self.leaves_at - self.lead)
                self.steps[request.key].append(step)

            own = orders.of(request)
            try:
                await begin("charge")
                await trio.sleep(1)
                await begin("reserve")
                await request.node.call(reserve, request.key)
                await begin("read")
                await notes.of(request).get(1)
                await begin("remind")
                await own.remind("ship", after=5)
                await begin("mail")
                await trio.sleep(1)
                await begin("end")
                own.state += 1
            finally:
                self.ended[request.key] = trio.current_time()

        async def stream(request: Request) -> AsyncIterator[None]:
            yield
            await buy(request)

        @app.on("note", once=True)
        async def note(request: Request) -> None:
            notes.of(request).put(1, "a key without records would not ask the database")

        @app.on("count", idempotent=True)
        async def count(request: Request) -> int:
            return orders.of(request).state

        @stock.on("count", idempotent=True)
        async def count_taken(request: Request) -> int:
            return taken.of(request).state

        self.note, self.count, self.count_taken = note, count, count_taken
        self.handlers = {
            "outlasting": app.on("outlasting", once=True, cancellable=False)(buy),
            "cancellable": app.on("cancellable", once=True, cancellable=True)(buy),
            "plain": app.on("plain", once=False)(buy),
            "stream": app.on("stream", idempotent=True)(stream),
        }

    async def start(self, cluster):
        self.cluster = cluster
        self.owners = await cluster.start(2, self.app, self.stock)
        front = Service("front")
        web = FastAPI(lifespan=asgi.lifespan(front))
        web.include_router(asgi.routes(*self.handlers.values(), any_key=True))
        (self.front,) = await cluster.start(1, front, web=web)
        await cluster.settled()
        return self

    async def call(self, node, kind, key):
        if kind != "stream":
            await node.call(self.handlers[kind], key)
            return
        async with node.open(self.handlers[kind], key) as items:
            async for _ in items:
                pass

    async def leave(self, way, kind, keys):
        """Call each key, and leave when the handlers have just begun the steps of those names."""
        machine = (await self.cluster.start(1))[0] if way == "closed connection" else self.front
        for key in keys:
            await self.front.node.call(self.note, key)
        self.leaves_at = trio.current_time() + 10
        after_crash = (CallError, NodeClosed) if way == "closed connection" else ()

        async def call(key):
            if way == "closed tab":
                url = f"http://{machine.web_address}"
                async with httpx.AsyncClient(base_url=url, trust_env=False, verify=False) as browser:
                    method = "GET" if kind == "stream" else "POST"
                    await browser.request(method, f"/shop/{kind}?key={key}", timeout=None)
            else:
                with trio.move_on_at(self.leaves_at if way == "timeout" else math.inf), suppress(*after_crash):
                    await self.call(machine.node, kind, key)

        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(call, key)
            if way != "timeout":
                await trio.sleep_until(self.leaves_at)
                if way == "closed connection":
                    machine.crash()
                nursery.cancel_scope.cancel()

    async def effects(self, key):
        """Return the orders, the reserved pieces and the shipments of ``key``."""
        node = self.front.node
        return await node.call(self.count, key), await node.call(self.count_taken, key), self.reminded.count(key)


@pytest.mark.parametrize("way", ["timeout", "cancellation", "closed connection", "closed tab"])
@pytest.mark.parametrize("kind", ["outlasting", "cancellable", "plain", "stream"])
async def test_only_a_handler_that_says_so_outlasts_its_caller_and_then_it_is_whole(cluster, kind, way):
    shop = await Shop().start(cluster)
    with cluster.slow_storage(0.5, 0.5):
        await shop.leave(way, kind, STEPS)
        await trio.sleep(15)

    for key in STEPS:
        steps, effects = shop.steps[key], await shop.effects(key)
        assert key in steps
        if kind == "outlasting":
            assert (steps, effects) == (STEPS, (1, 1, 1)), key
        elif (kind, key) == ("plain", "remind"):
            assert (steps[-1], effects) == ("mail", (0, 1, 1)), "the lines behind a reminder run up to the next wait"
        else:
            assert shop.ended[key] < shop.leaves_at + Limits().cancel_grace + 0.1, key
        if kind == "cancellable":
            assert effects[0] == effects[2], "its own key has all or nothing"


@pytest.mark.parametrize("step", ["charge", "read", "end"])
async def test_a_handler_without_a_caller_is_whole_although_its_node_drains(cluster, step):
    shop = await Shop().start(cluster)
    with cluster.slow_storage(0.5, 0.5):
        await shop.leave("cancellation", "outlasting", [step])
        await cluster.owner_of(step, "shop").drain()
    await trio.sleep(30)
    assert (shop.steps[step], await shop.effects(step)) == (STEPS, (1, 1, 1))


async def test_a_database_that_is_silent_at_the_callers_deadline_does_not_cut_the_handler(cluster):
    shop = await Shop().start(cluster)
    shop.lead = 2
    async with trio.open_nursery() as nursery:
        nursery.start_soon(shop.leave, "timeout", "outlasting", ["read"])
        await trio.sleep(5)
        with cluster.slow_storage(2, 2):
            await trio.sleep(10)
    await trio.sleep(15)
    assert (shop.steps["read"], await shop.effects("read")) == (STEPS, (1, 1, 1))


class Till:
    """A handler that takes as long as it is told to."""

    def __init__(self, **options):
        self.app = Service("till")
        sums = self.app.own_keys(int, durable=True)
        self.begun = []

        @self.app.on("pay", once=True, cancellable=False, **options)
        async def pay(request: Request, seconds: float) -> int:
            self.begun.append(request.key)
            await trio.sleep(seconds)
            sums.of(request).state += 1
            return sums.of(request).state

        self.pay = pay


async def test_a_hung_handler_shows_without_a_caller_and_frees_its_key_after_finish_within(cluster):
    till = Till()
    (owner,) = await cluster.start(1, till.app, limits=Limits(finish_within=20))
    (caller,) = await cluster.start(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(caller.node.call, till.pay, "ada", 1e6)
        await trio.sleep(1)
        assert [call.has_caller for call in owner.node.running_calls() if call.ns == "till"] == [True]
        nursery.cancel_scope.cancel()
        left = trio.current_time()
    assert trio.current_time() - left < Limits().cancel_grace, "the cancellation is confirmed at once"
    await trio.sleep(1)
    (call,) = (call for call in owner.node.running_calls() if call.ns == "till")
    assert (call.has_caller, call.deadline) == (False, pytest.approx(left + 20, abs=0.1))
    assert owner.node.statistics().calls.for_services == 1
    assert await caller.node.call(till.pay, "ada", 0) == 1
    assert trio.current_time() == pytest.approx(left + 20, abs=0.5)
    assert owner.node.statistics().calls.for_services == 0


async def test_a_handler_without_a_caller_keeps_its_place_and_a_queued_call_is_cancelled(cluster):
    till = Till(at_once=1)
    (owner,) = await cluster.start(1, till.app)
    for key in "ada", "ada", "bob":
        with trio.move_on_after(1):
            await owner.node.call(till.pay, key, 10)
    await trio.sleep(30)
    assert till.begun == ["ada"]


async def test_the_last_node_waits_for_a_handler_without_a_caller(cluster):
    till = Till()
    (owner,) = await cluster.start(1, till.app)
    with trio.move_on_after(1):
        await owner.node.call(till.pay, "ada", 5)
    await owner.drain()
    (owner,) = await cluster.start(1, till.app)
    assert await owner.node.call(till.pay, "ada", 0) == 2


async def test_a_repetition_of_a_named_call_gets_the_answer_that_its_caller_has_left(cluster):
    till = Till()
    (owner,) = await cluster.start(1, till.app)
    with trio.move_on_after(1):
        await owner.node.repeated_as("order").call(till.pay, "ada", 5)
    assert await owner.node.repeated_as("order").call(till.pay, "ada", 5) == 1
    assert till.begun == ["ada"]
