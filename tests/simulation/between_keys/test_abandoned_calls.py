"""A handler with ``once=True`` that is undone after its inner call is logged, unless something repeats it."""

import math
from contextlib import suppress

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.ownership.deduplication.abandoned_calls import AbandonedCalls
from swimring.recipes import Step, WorkflowRun, Workflows
from tests.support.state.between_keys import logged, start


class Wallets:
    """``pay`` credits the shop, and then debits its own key. In between, its first attempt for each key hangs."""

    def __init__(self):
        app = self.app = Service("wallets")
        wallets = self.keys = app.own_keys(int, durable=True)
        tried = self.tried = set()

        @app.on("add", once=True, cancellable=True)
        async def add(request: Request, coins: int, takes: float = 0) -> int:
            await trio.sleep(takes)
            wallets.of(request).state += coins
            return wallets.of(request).state

        @app.on("pay", once=True, cancellable=True)
        async def pay(request: Request, limit: float = math.inf) -> None:
            await request.node.call(add, "shop", 1)
            if request.key not in tried:
                tried.add(request.key)
                with trio.fail_after(limit):
                    await trio.sleep_forever()
            wallets.of(request).state -= 1

        @app.on("forward", once=True, cancellable=True)
        async def forward(request: Request) -> None:
            await request.node.call(pay, "ada")

        self.add, self.pay, self.forward = add, pay, forward

    async def balances(self, node):
        return [await node.call(self.add, key, 0) for key in ("ada", "shop")]


async def give_up(call, *arguments):
    """Cancel a call after a second, without a deadline, as a browser does whose tab is closed."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, *arguments)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    await trio.sleep(0.1)


def warned(caplog):
    return [line.partition(" was ")[0] for line in logged(caplog, "once.abandoned")]


@pytest.mark.parametrize("end", ["cancellation", "deadline", "own limit"])
async def test_half_a_payment_is_logged(cluster, caplog, end):
    wallets = Wallets()
    node = await start(cluster, 2, wallets.app)
    with suppress(CallError, trio.TooSlowError):
        if end == "cancellation":
            await give_up(node.call, wallets.pay, "ada")
        else:
            await node.within(2).call(wallets.pay, "ada", 1 if end == "own limit" else math.inf)
    assert await wallets.balances(node) == [0, 1]
    assert warned(caplog) == ["wallets pay of key 'ada'"]


async def test_a_handler_is_logged_once_a_minute_and_only_after_an_inner_call(cluster, caplog):
    wallets = Wallets()
    node = await start(cluster, 1, wallets.app)
    await give_up(node.call, wallets.add, "ada", 1, 5)
    for key in "abc":
        await give_up(node.call, wallets.pay, key)
        await trio.sleep(30)
    assert warned(caplog) == ["wallets pay of key 'a'", "wallets pay of key 'c'"]


@pytest.mark.parametrize("is_named", [False, True])
async def test_only_the_outermost_handler_is_logged(cluster, caplog, is_named):
    wallets = Wallets()
    node = await start(cluster, 2, wallets.app)
    await give_up((node.repeated_as("order") if is_named else node).call, wallets.forward, "till")
    await trio.sleep(10 if is_named else 0)
    assert warned(caplog) == ["wallets forward of key 'till'"]


async def test_each_repetition_of_a_named_call_puts_the_warning_off(cluster, caplog):
    wallets = Wallets()
    node = await start(cluster, 1, wallets.app)
    for _ in range(3):
        wallets.tried.clear()
        await give_up(node.repeated_as("order").call, wallets.pay, "ada")
        await trio.sleep(6)
    assert not warned(caplog)
    await trio.sleep(5)
    assert warned(caplog) == ["wallets pay of key 'ada'"]


@pytest.mark.parametrize(
    ("work", "name"), [("reminder", ""), ("reminder", "order"), ("step", ""), ("step", "order"), ("run.call", "")]
)
async def test_a_call_that_swimring_repeats_is_not_logged(cluster, caplog, work, name):
    wallets = Wallets()
    flows = Workflows("flows")

    @wallets.app.on("plan", once=True, cancellable=True)
    async def plan(request: Request) -> None:
        await wallets.keys.of(request).remind("pay", after=0)

    @wallets.keys.on_reminder("pay", shared=True)
    async def pay_later(request: Request, reminder: Reminder) -> None:
        await (request.node.repeated_as(name) if name else request.node).within(1).call(wallets.pay, "ada")

    async def pay(step: Step) -> None:
        await (step.node.repeated_as(name) if name else step.node).within(1).call(wallets.pay, "ada")

    @flows.workflow("order")
    async def order(run: WorkflowRun) -> None:
        await (run.step(pay) if work == "step" else run.call(wallets.pay, "ada", 1))

    node = await start(cluster, 1, wallets.app, flows)
    await (node.call(plan, "till") if work == "reminder" else order.start(node, "o1"))
    await trio.sleep(15)
    assert (await wallets.balances(node), warned(caplog)) == ([-1, 1], [])


@pytest.mark.parametrize("fault", ["drain", "crash", "lost connection"])
async def test_a_call_that_its_caller_repeats_is_not_logged(cluster, caplog, fault):
    wallets = Wallets()
    node = await start(cluster, 1)
    await start(cluster, 2, wallets.app)
    owner = cluster.owner_of("ada", service="wallets")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, wallets.pay, "ada")
        await trio.sleep(1)
        if fault == "drain":
            await owner.drain()
        elif fault == "crash":
            owner.crash()
        else:
            with cluster.network.half_open(node.name, owner.name):
                await trio.sleep(90)
    await trio.sleep(15)
    assert (await wallets.balances(node), warned(caplog)) == ([-1, 1], [])


async def test_a_planted_repetition_that_goes_unnoticed_is_caught(cluster, caplog, monkeypatch):
    monkeypatch.setattr(AbandonedCalls, "note_arrival", lambda *_: None)
    with pytest.raises(AssertionError, match="wallets pay"):
        await test_a_call_that_its_caller_repeats_is_not_logged(cluster, caplog, "lost connection")


async def test_the_call_of_a_caller_that_has_died_is_logged_when_no_repetition_comes(cluster, caplog):
    wallets = Wallets()
    node = await start(cluster, 1, wallets.app)
    shopper = Service("shopper")

    @shopper.on("shop")
    async def shop(request: Request) -> None:
        await request.node.call(wallets.pay, "ada")

    await start(cluster, 1, shopper)
    await node.cast({"ns": "shopper", "cmd": "shop"})
    await trio.sleep(1)
    cluster.running[-1].crash()
    assert await wallets.balances(node) == [0, 1]
    await trio.sleep(9)
    assert not warned(caplog)
    await trio.sleep(2)
    assert warned(caplog) == ["wallets pay of key 'ada'"]
