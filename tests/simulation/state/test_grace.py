"""A move lets a running ``once=True`` call finish, and makes the key's other calls wait for nothing else."""

import logging
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.recipes import WorkflowRun, Workflows
from tests.support.state.between_keys import logged

PLACES = pytest.mark.parametrize("place", [{"durable": True}, {"replicas": 1}], ids=["durable", "memory"])


class Shop:
    """Only the first charge is slow, so that a repeated one shows at once."""

    def __init__(self, seconds, *, has_resource=False, **options):
        self.app = app = Service("shop")
        orders = app.own_keys(int, **options)
        self.charges = 0
        self.rooms = []

        async def charge(request):
            self.charges += 1
            await trio.sleep(seconds if self.charges == 1 else 0)
            orders.of(request).state += 1

        @app.on("buy", once=True, cancellable=True)
        async def buy(request: Request) -> None:
            await charge(request)

        @app.on("subscribe", once=True)
        async def subscribe(request: Request) -> None:
            await orders.of(request).remind("renew", after=0)

        @orders.on_reminder("renew", once=True)
        async def renew(request: Request, reminder: Reminder) -> None:
            await charge(request)

        @app.on("wait", shared=True)
        async def wait(request: Request) -> None:
            await trio.sleep(20)

        @app.on("tip", once=True)
        async def tip(request: Request) -> int:
            orders.of(request).state += 100
            return orders.of(request).state

        @asynccontextmanager
        async def room(request: Request):
            self.rooms.append("setup")
            yield
            self.rooms.append("exit")

        if has_resource:
            orders.resource(room)
        self.buy, self.subscribe, self.wait, self.tip = buy, subscribe, wait, tip

    async def drain_under(self, cluster, *handlers, pauses=False, **settings):
        """Drain the owner while ``handlers`` run. Return how long a later write has waited."""
        machines = await cluster.start(3, self.app, **settings)
        await cluster.settled()
        owner = cluster.owner_of("ada")
        node = next(other for other in machines if other is not owner).node

        async def call(handler):
            with suppress(*[CallError] if handler is self.wait else []):
                await node.call(handler, "ada")

        async with trio.open_nursery() as nursery:
            for handler in handlers:
                nursery.start_soon(call, handler)
            await trio.sleep(0.2)
            nursery.start_soon(owner.drain)
            await trio.sleep(0.3)
            if pauses:
                owner.pause()
            began = trio.current_time()
            await node.call(self.tip, "ada")
            waited = trio.current_time() - began
            if pauses:
                owner.resume()
        await trio.sleep(5)
        assert await node.call(self.tip, "ada") == 201
        return waited


@PLACES
@pytest.mark.parametrize("has_resource", [False, True])
async def test_a_slow_transaction_runs_once_in_a_drain(cluster, caplog, place, has_resource):
    shop = Shop(9, has_resource=has_resource, **place)
    waited = await shop.drain_under(cluster, shop.buy)
    assert (shop.charges, logged(caplog, "key.overdue")) == (1, [])
    assert 8 < waited < 9.5
    assert shop.rooms == (["setup", "exit", "setup"] if has_resource else [])


@PLACES
@pytest.mark.parametrize(
    ("options", "settings", "limit"), [({}, {}, 10), ({}, {"hand_over_within": 9}, 3), ({"budget": 1}, {}, 1)]
)
async def test_a_transaction_that_hangs_is_cut_at_its_limit(cluster, caplog, place, options, settings, limit):
    shop = Shop(60, **place, **options)
    waited = await shop.drain_under(cluster, shop.buy, **settings)
    assert shop.charges == 2
    assert waited == pytest.approx(limit - 0.3, abs=0.5)
    assert [f"its budget of {limit} s" in line for line in logged(caplog, "key.overdue")] == [True]


@PLACES
async def test_a_reminder_gets_only_the_budget(cluster, place):
    shop = Shop(60, **place)
    assert await shop.drain_under(cluster, shop.subscribe) < 1.5


@PLACES
async def test_other_calls_get_only_the_budget_after_the_transaction(cluster, place):
    shop = Shop(2, **place)
    assert await shop.drain_under(cluster, shop.buy, shop.wait) < 3.5
    assert shop.charges == 1


async def test_a_write_does_not_wait_for_the_grace_of_an_owner_that_has_paused(cluster):
    shop = Shop(9, durable=True)
    assert await shop.drain_under(cluster, shop.buy, pauses=True) < 2.5


async def test_a_join_does_not_warn_of_runs_whose_results_are_awaited(cluster, caplog):
    caplog.set_level(logging.INFO, "swimring.ownership")
    app, flows = Service("events"), Workflows("flows")

    @app.on("sell", idempotent=True)
    async def sell(request: Request) -> None:
        await trio.sleep(20)

    @flows.workflow("checkout")
    async def checkout(run: WorkflowRun) -> str:
        await run.call(sell, "gig")
        return "sold"

    [first] = await cluster.start(1, app, flows)
    async with trio.open_nursery() as buyers:
        for number in range(12):
            await checkout.start(first.node, f"o{number}")
            buyers.start_soon(checkout.result, first.node, f"o{number}")
        await cluster.start(1, flows)
    assert {one.levelname for one in caplog.records if getattr(one, "event", "") == "key.overdue"} == {"INFO"}
