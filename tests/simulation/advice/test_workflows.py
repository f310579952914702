"""The advice of the page on workflows, followed on an ordinary day. A run is costly, so several visits share one."""

from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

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

    @shop.wallets.on("spend", once=True, cancellable=True)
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


async def test_a_wait_that_races_a_sleep_loses_no_signal(cluster):
    meters, provider = Workflows("meters"), Provider(loses_replies=False)
    used = meters.signal("used", str)

    async def bill(step: Step, usage: str) -> None:
        await provider.charge(step.id, usage)

    @meters.workflow("meter")
    async def meter(run: WorkflowRun) -> None:
        received = []

        async def wait():
            received.append(await run.wait(used))
            nursery.cancel_scope.cancel()

        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                await run.sleep(2)
                nursery.cancel_scope.cancel()
            if received:
                await run.step(bill, received.pop())

    day = await Day.begin(cluster, meters)
    for number in range(4):
        await meter.start(day.node, number)
    await day.run(lambda visit: used.send(day.node, visit.number % 4, visit.id), evening=40)
    day.assert_each_counts_once(provider.charges.values())


async def test_parallel_calls_are_undone_when_a_step_beside_them_is_declined(cluster):
    shop = program_of(PAGE, FIRST)

    @shop.orders.workflow("share")
    async def share(run: WorkflowRun) -> None:
        async def debit(customer):
            await run.call(shop.add, customer, -1)
            undo.push_async_callback(run.call, shop.add, customer, 1)

        async with AsyncExitStack() as undo, trio.open_nursery() as nursery:
            nursery.start_soon(debit, "ada")
            nursery.start_soon(debit, "bob")
            await run.step(shop.charge, "expired")

    day = await Day.begin(cluster, shop.orders, shop.wallets)
    await day.run(lambda visit: share.start(day.node, run_of(visit)), evening=40)
    assert set((await statuses(day, shop.orders)).values()) == {"failed"}
    assert [await day.node.call(shop.add, customer, 0) for customer in ("ada", "bob")] == [100, 100]


async def test_a_cancelled_child_leaves_its_loop_of_steps_and_ends_the_wait_of_its_parent(cluster):
    orders = Workflows("orders")

    async def work(step: Step) -> None:
        await trio.sleep(1)

    @orders.workflow("child")
    async def child(run: WorkflowRun) -> None:
        while True:
            await run.step(work)
            await run.sleep(0)

    async def withdraw(step: Step, run_id: str) -> None:
        await orders.cancel(step.node, run_id)

    @orders.workflow("parent")
    async def parent(run: WorkflowRun) -> None:
        async def wait():
            with suppress(RunCancelled):
                await child.result(run, f"child of {run.id}")

        await child.start(run, f"child of {run.id}")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await run.sleep(2)
            await run.step(withdraw, f"child of {run.id}")

    day = await Day.begin(cluster, orders)
    await day.run(lambda visit: parent.start(day.node, f"run {visit.number // 8}"), evening=60)
    ends = {(run_id.split()[0], status) for run_id, status in (await statuses(day, orders)).items()}
    assert ends == {("run", "done"), ("child", "cancelled")}


async def test_a_handler_that_makes_a_checkpoint_before_its_charge_has_a_run_for_each_charge(cluster):
    shop, provider = program_of(PAGE, FIRST), Provider(loses_replies=False)
    shop.orders.started_by(shop.balances)

    @shop.wallets.on("buy", idempotent=True)
    async def buy(request: Request, order: str) -> None:
        own = shop.balances.of(request)
        await shop.purchase.start(own, order, "ada", "valid")
        await own.checkpoint()
        await provider.charge(order, order)

    day = await Day.begin(cluster, shop.orders, shop.wallets)
    await day.run(lambda visit: day.node.call(buy, visit.user, visit.id), evening=60)
    ends = await statuses(day, shop.orders)
    assert {ends.get(order) for order in provider.charges} == {"done"}
    assert await day.node.call(shop.add, "ada", 0) == 100 - 30 * len(ends)


async def test_runs_of_both_versions_end_in_a_roll_that_adds_a_step(cluster):
    shop = program_of(PAGE, FIRST)

    def orders_of(version):
        orders = Workflows("orders")

        @orders.workflow("purchase", version=version)
        async def purchase(run: WorkflowRun) -> int:
            if version >= 2 and run.version >= 2:
                await run.call(shop.add, "ada", -1)
            await run.sleep(3)
            await run.call(shop.add, "ada", -1)
            return run.version

        return orders, purchase

    (old, purchase), (new, _) = orders_of(1), orders_of(2)
    day = await Day.begin(cluster, old, shop.wallets)
    for server in day.servers:
        server.setup = replace(server.setup, services=(new, shop.wallets))
    await day.run(lambda visit: purchase.start(day.node, run_of(visit)), evening=60)
    ends = await statuses(day, new)
    assert set(ends.values()) == {"done"}
    versions = [await purchase.result(day.node, run_id) for run_id in ends]
    assert set(versions) == {1, 2}
    assert await day.node.call(shop.add, "ada", 0) == 100 - sum(versions)


async def test_stuck_runs_charge_once_after_retry_or_resolve(cluster):
    orders, provider, mended = Workflows("orders", tries=2), Provider(loses_replies=False), trio.Event()

    async def charge(step: Step, order: str) -> str:
        await provider.charge(step.id, order)
        if not mended.is_set():
            raise ConnectionError
        return "paid"

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> str:
        return await run.step(charge, run.id)

    day = await Day.begin(cluster, orders)
    await day.run(lambda visit: purchase.start(day.node, run_of(visit)), evening=60)
    mended.set()
    stuck = [run_id async for run_id, _ in orders.runs(day.node, "stuck")]
    for run_id in stuck[::2]:
        await orders.retry(day.node, run_id)
    for run_id in stuck[1::2]:
        await orders.resolve(day.node, run_id, "charge", result="paid")
    assert {await purchase.result(day.node, run_id) for run_id in stuck} == {"paid"}
    assert sorted(provider.charges.values()) == sorted(stuck)


@pytest.mark.parametrize(("skips", "race_of_winner"), [(False, "first"), (True, "second")])
async def test_a_later_race_has_to_skip_the_signal_of_an_earlier_loser(cluster, skips, race_of_winner):
    shop = program_of(PAGE, FIRST, "async def race")

    @shop.orders.workflow("races")
    async def races(run: WorkflowRun) -> str:
        for children in ["first a", "first b"], ["second a", "second b"]:
            for child in children:
                await shop.ask.start(run, child, run.id, 1)
            await run.sleep(2)  # both children finish before one is cancelled
            winner = await run.wait(shop.answered)
            while skips and winner not in children:
                winner = await run.wait(shop.answered)
            for child in children:
                await run.step(shop.withdraw, child)
        return winner

    [one] = await cluster.start(1, shop.orders)
    await races.start(one.node, "parent")
    assert (await races.result(one.node, "parent")).startswith(race_of_winner)
