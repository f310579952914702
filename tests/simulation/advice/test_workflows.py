"""The advice of the page on workflows, followed on an ordinary day. A run is costly, so several visits share one."""

from collections import Counter
from contextlib import suppress

import pytest
import trio

from swimring import Request
from swimring.recipes import RunCancelled, Step, WorkflowRun, Workflows
from tests.support.simulation.ordinary_day import USERS, Day, Provider
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]

PAGE = "recipes/workflows.md"
FIRST = "class Declined"


def run_of(visit):
    return f"run {visit.number // 4}"


async def statuses(day, workflows):
    return {run_id: info.status async for run_id, info in workflows.runs(day.node)}


async def test_a_purchase_that_is_started_again_debits_once_and_a_declined_one_is_undone(cluster):
    shop = program_of(PAGE, FIRST)
    day = await Day.begin(cluster, shop.orders, shop.wallets)

    async def act(visit):
        await shop.purchase.start(day.node, run_of(visit), "ada", "valid" if visit.number // 4 % 2 else "expired")
        async with shop.orders.watch(day.node, run_of(visit)) as infos:
            async for info in infos:
                if info.status != "running":
                    break
        assert await shop.purchase.result(day.node, run_of(visit)) == "paid"

    await day.run(act, may_raise=shop.Declined, evening=40)
    ends = Counter((await statuses(day, shop.orders)).values())
    assert ends.keys() == {"done", "failed"}
    assert await day.node.call(shop.add, "ada", 0) == 100 - 30 * ends["done"]


async def test_a_run_that_starts_with_a_write_calls_that_key_and_charges_once(cluster):
    shop, provider = program_of(PAGE, FIRST), Provider()
    shop.orders.started_by(shop.balances)

    async def charge(step: Step, customer: str, order: str) -> None:
        await step.node.call(shop.add, customer, 1)
        await provider.charge(step.id, order)

    @shop.orders.workflow("refill")
    async def refill(run: WorkflowRun, customer: str) -> None:
        await run.step(charge, customer, run.id)

    @shop.wallets.on("spend", once=True)
    async def spend(request: Request, order: str) -> None:
        own = shop.balances.of(request)
        own.state -= 1
        await refill.start(own, order, request.key_text)

    day = await Day.begin(cluster, shop.orders, shop.wallets)
    await day.run(lambda visit: day.node.call(spend, visit.user, visit.id), evening=60)
    day.assert_each_counts_once(provider.charges.values())
    assert {await day.node.call(shop.add, user, 0) for user in USERS} == {100}


async def test_a_run_without_end_reads_each_signal_once(cluster):
    meters, provider = Workflows("meters"), Provider(loses_replies=False)
    used = meters.signal("used", str)

    async def bill(step: Step, period: int, usage: str) -> None:
        await provider.charge(step.id, usage)

    names = {"meters": meters, "used": used, "bill": bill, "WorkflowRun": WorkflowRun}
    meter = program_of(PAGE, "async def meter", **names, range=lambda _: range(3)).meter  # short periods
    day = await Day.begin(cluster, meters)
    for user in USERS:
        await meter.start(day.node, user, 0)
    await day.run(lambda visit: used.send(day.node, visit.user, visit.id), evening=40)
    day.assert_each_counts_once(provider.charges.values())


async def test_a_long_step_finishes_in_a_roll_and_a_later_step_undoes_it_in_except(cluster):
    shop, tries = program_of(PAGE, FIRST), Counter()

    async def reserve(step: Step, customer: str) -> None:
        tries[step.id] += not day.has_crashed
        await step.node.call(shop.add, customer, -1)
        await trio.sleep(3)

    @shop.orders.workflow("book")
    async def book(run: WorkflowRun, customer: str) -> None:
        await run.step(reserve, customer)
        try:
            await run.step(shop.charge, "expired")
        except shop.Declined:
            await run.call(shop.add, customer, 1)

    day = await Day.begin(cluster, shop.orders, shop.wallets)
    await day.run(lambda visit: book.start(day.node, run_of(visit), "ada"), evening=40)
    assert set((await statuses(day, shop.orders)).values()) == {"done"}
    assert (await day.node.call(shop.add, "ada", 0), max(tries.values())) == (100, 1)


async def test_children_race_by_a_signal_and_the_loser_is_cancelled(cluster):
    shop = program_of(PAGE, FIRST, "async def race")
    day = await Day.begin(cluster, shop.orders)

    async def act(visit):
        await shop.race.start(day.node, run_of(visit))
        assert await shop.race.result(day.node, run_of(visit)) == f"{run_of(visit)} quick"

    await day.run(act, evening=40)
    for run_id, status in (await statuses(day, shop.orders)).items():
        assert status == ("cancelled" if run_id.endswith("slow") else "done")


async def test_a_run_that_is_cancelled_several_times_refunds_once(cluster):
    async def take_deposit(step: Step) -> None:
        await provider.charge(step.id, "deposit")

    async def refund(step: Step) -> None:
        await provider.charge(step.id, "refund")

    provider = Provider()
    names = {"RunCancelled": RunCancelled, "take_deposit": take_deposit, "refund": refund}
    shop = program_of(PAGE, FIRST, "async def race", "async def trial", **names)
    day = await Day.begin(cluster, shop.orders)

    async def act(visit):
        await shop.trial.start(day.node, run_of(visit))
        await shop.orders.cancel(day.node, run_of(visit))

    await day.run(act, evening=40)
    ends, charges = await statuses(day, shop.orders), Counter(provider.charges.values())
    assert {ends[run_of(visit)] for visit in day.answered} == {"cancelled"}
    assert 0 < charges["refund"] == charges["deposit"] - list(ends.values()).count("running")


async def test_a_parent_waits_for_a_child_whose_workers_take_their_steps_from_a_list(cluster):
    orders, provider = Workflows("orders"), Provider(loses_replies=False)
    approved = orders.signal("approved", str)

    async def send(step: Step, text: str) -> None:
        await provider.charge(step.id, text)

    @orders.workflow("mailing")
    async def mailing(run: WorkflowRun) -> int:
        todo = [1, 2, 3, 4]

        async def work():
            while todo:
                item = todo.pop()
                await run.sleep(item)
                await run.step(send, f"{run.id} {item} {await run.uuid()}")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            nursery.start_soon(work)
        return 4

    @orders.workflow("campaign")
    async def campaign(run: WorkflowRun) -> int:
        await mailing.start(run, f"mails of {run.id}")
        with suppress(TimeoutError):
            await run.wait(approved, within=1)
        return await mailing.result(run, f"mails of {run.id}")

    day = await Day.begin(cluster, orders)
    await day.run(lambda visit: campaign.start(day.node, f"run {visit.number // 8}"), evening=60)
    ends = await statuses(day, orders)
    assert set(ends.values()) == {"done"}
    sent = [await campaign.result(day.node, run_id) for run_id in ends if run_id.startswith("run")]
    assert len(provider.charges) == sum(sent)
