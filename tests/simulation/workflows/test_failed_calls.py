"""``retry`` repeats the call by whose error a run has failed, and nothing else."""

from contextlib import suppress

import pytest
import trio

from swimring import Request, Service
from swimring.recipes import RunFailed, Step, WorkflowRun, Workflows
from tests.support.recipes.workflow_shop import TooPoor, make_wallets, start


class Tickets:
    """Workflows that charge a card, and call a handler which takes a fee and then meets a bug."""

    def __init__(self, **options):
        self.is_broken, self.issued, self.steps = True, [], []
        wallets, self.add = make_wallets()
        app = Service("tickets")
        tickets = app.own_keys(int, **(options or {"durable": True}))
        self.flows = Workflows("flows", errors=[TooPoor])
        self.services = wallets, app, self.flows

        @app.on("issue", once=True, cancellable=True)
        async def issue(request: Request) -> int:
            self.issued.append(request.key_text)
            await request.node.call(self.add, "fees", 1)
            if self.is_broken:
                raise KeyError("tariff")
            tickets.of(request).state += 1
            return tickets.of(request).state

        @app.on("touch", once=True)
        async def touch(request: Request) -> None:
            tickets.of(request).state += 0

        async def note(step: Step, what: str, seconds: float = 0) -> None:
            self.steps.append(what)
            await trio.sleep(seconds)

        self.issue, self.touch, self.note = issue, touch, note

    async def fail(self, cluster, function, count=1):
        self.workflow = self.flows.workflow("buy")(function)
        self.nodes = await start(cluster, count, *self.services)
        self.node = self.nodes[0].node
        await self.workflow.start(self.node, "o1")
        with pytest.raises((RunFailed, TooPoor)):
            await self.workflow.result(self.node, "o1")

    async def retry(self):
        await self.flows.retry(self.node, "o1")
        with trio.fail_after(30):
            return await self.workflow.result(self.node, "o1")


async def test_the_failed_call_is_repeated_once_for_each_retry_and_its_own_calls_count_once(cluster):
    shop = Tickets()

    async def buy(run: WorkflowRun) -> int:
        await run.step(shop.note, "charge")
        number = await run.call(shop.issue, "t")
        await run.sleep(10)
        return number

    await shop.fail(cluster, buy, count=2)
    for _ in range(2):
        await trio.sleep(200)
        with pytest.raises(RunFailed, match="KeyError"):
            await shop.retry()
    shop.is_broken = False
    await shop.flows.retry(shop.node, "o1")
    await trio.sleep(5)
    owner = shop.node.lookup("o1", "flows").name
    leaving, staying = sorted(shop.nodes, key=lambda one: one.name != owner)
    await leaving.drain()  # the next owner replays the journal, with its failed entries
    assert await shop.workflow.result(staying.node, "o1") == 1
    assert (shop.steps, shop.issued) == (["charge"], ["t"] * 4)
    assert await staying.node.call(shop.add, "fees", 0) == 1
    statuses = [step.status for step in await shop.flows.steps(staying.node, "o1") if step.kind == "call"]
    assert statuses == ["raised", "raised", "raised", "returned"]


async def test_a_receiver_in_memory_that_has_forgotten_the_call_gets_it_again(cluster):
    shop = Tickets(replicas=1)

    async def buy(run: WorkflowRun) -> int:
        return await run.call(shop.issue, "t")

    await shop.fail(cluster, buy)
    for _ in range(3):
        await shop.node.call(shop.touch, "t")
        await trio.sleep(100)
    shop.is_broken = False
    assert await shop.retry() == 1


async def test_the_siblings_that_the_error_has_cancelled_go_on(cluster):
    shop = Tickets()

    async def buy(run: WorkflowRun) -> None:
        async def mail() -> None:
            await run.step(shop.note, "print", 2)
            await run.sleep(5)
            await run.step(shop.note, "mail")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(mail)
            nursery.start_soon(run.step, shop.note, "count", 3)
            nursery.start_soon(run.call, shop.issue, "a")
            nursery.start_soon(run.call, shop.issue, "b")

    await shop.fail(cluster, buy)
    shop.is_broken = False
    await shop.retry()
    assert (sorted(shop.steps), sorted(shop.issued)) == (["count", "mail", "print"], ["a", "a", "b", "b"])


async def test_a_call_whose_error_was_caught_is_not_repeated(cluster):
    shop = Tickets()

    async def buy(run: WorkflowRun) -> str:
        with suppress(TooPoor):
            await run.call(shop.add, "ada", -30)
            return "bought"
        if shop.is_broken:
            raise ZeroDivisionError
        return "declined"

    await shop.fail(cluster, buy)
    await shop.node.call(shop.add, "ada", 100)
    with pytest.raises(RunFailed, match="ZeroDivisionError"):
        await shop.retry()
    shop.is_broken = False
    assert await shop.retry() == "declined"
    assert await shop.node.call(shop.add, "ada", 0) == 100


async def test_a_run_that_has_compensated_repeats_nothing(cluster):
    shop = Tickets()

    async def buy(run: WorkflowRun) -> None:
        try:
            await run.call(shop.issue, "t")
        except KeyError:
            await run.step(shop.note, "refund")
            raise

    await shop.fail(cluster, buy)
    with pytest.raises(ValueError, match="compensated"):
        await shop.retry()
    assert shop.issued == ["t"]
