"""The advice of the recipes on work that is resumed, retried, undone or slow, followed on an ordinary day."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import pairwise

import pytest
import trio

from swimring import NodeView, Reminder, Request
from swimring.recipes import Cache, KeyValue, NoSuchRun, Registry, Run, Schedule, Step, Topics, WorkflowRun, Workflows
from tests.support.simulation.ordinary_day import USERS, Day, Provider
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]

SHOP = ("recipes/workflows.md", "class Declined")


def run_of(visit):
    """A run is costly, so several visits share one."""
    return f"run {visit.number // 10}"


async def statuses(day, workflows):
    return {run_id: info.status async for run_id, info in workflows.runs(day.node)}


def resource_of(service, value):
    @service.resource
    @asynccontextmanager
    async def connection(node: NodeView):
        yield value

    return connection


async def test_a_subscriber_that_stores_its_position_handles_each_message_of_spread_topics(cluster):
    news, handled = Topics("news", str, keep=10, levels=3), []
    topics = [f"sport/tennis/{court}" for court in range(3)]
    earlier = [f"earlier {number}" for number in range(9)]

    async def follow():
        position, lifetime = "", 0.05  # the first crash precedes the end of the first message
        while True:
            async with news.subscribe(day.node, *topics, last=10, after=position) as messages:
                position = messages.position
                with trio.move_on_after(lifetime):
                    async for message in messages:
                        await trio.sleep(0.1)
                        handled.append(message.payload)
                        position = messages.position
            lifetime += 0.3
            await trio.sleep(1)

    day = await Day.begin(cluster, news)
    for text in earlier:
        await news.publish(day.node, day.dice.choice(topics), text)
    await day.run(lambda visit: news.publish(day.node, day.dice.choice(topics), visit.id), beside=[follow], evening=15)
    assert sorted(text for text in handled if text in earlier) == earlier
    day.assert_each_counts_once(text for text in handled if text not in earlier)


async def test_a_cache_without_near_copies_has_each_commit_although_an_older_load_is_in_flight(cluster):
    table = Counter()

    async def load(key: str) -> int:
        value = table[key]
        await trio.sleep(0.2)
        return value

    async def act(visit):
        key = f"page {visit.number % 4}"
        table[key] = visit.number
        await pages.invalidate(day.node, key)
        assert await pages.get(day.node, key) >= visit.number

    pages = Cache("pages", int, load=load, fresh_for=60, stale_for=3600)
    day = await Day.begin(cluster, pages)
    await day.run(act)


async def test_a_caller_that_keeps_its_last_list_has_the_address_of_a_program_that_hangs_for_a_while(cluster):
    registry, lists, last = Registry("registry"), [], []

    async def ping():
        if 10 < len(day.visits) < 40:
            await trio.sleep_forever()

    async def act(_visit):
        nonlocal last
        found = await registry.find(day.node, "postgres")
        lists.append(found)
        last = found or last
        assert [str(one.address) for one in last] == ["10.0.0.5:5432"]

    day = await Day.begin(cluster, registry)
    [sidecar] = await cluster.start(1)
    async with registry.announce(sidecar.node, "postgres", "10.0.0.5:5432", check=ping, every=1):
        await day.run(act, give_up_within=0.005)
        assert await registry.find(day.node, "postgres") == last
    assert [] in lists


async def test_a_job_makes_up_for_each_missed_run_and_counts_named_rows_once_in_its_loop_of_retries(cluster):
    jobs, hits, provider, finished = Schedule("jobs", replicas=1), KeyValue("hits", int, replicas=1), Provider(), set()
    mailer = resource_of(jobs, provider)

    @jobs.run("mails", every=2, missed="all")
    async def mails(run: Run) -> None:
        while True:
            with suppress(ConnectionError):
                for row in range(run.saved or 0, 3):
                    name = f"{run.name} {run.due} row {row}"
                    await hits.add(run.node.repeated_as(name), str(run.due))
                    await trio.sleep(1.5)
                    await mailer.of(run.node).charge(name, row)
                    await run.save(row + 1)
                finished.add(run.due)
                return

    day = await Day.begin(cluster, jobs, hits)
    await day.run(lambda _: jobs.status(day.node, "mails"), give_up_within=0.005, evening=15)
    assert {(later - due).total_seconds() for due, later in pairwise(sorted(finished))} == {2}
    assert {await hits.get(day.node, str(due)) for due in finished} == {3}


async def test_a_step_of_a_minute_runs_once_in_a_roll_with_a_longer_hand_off_timeout(cluster):
    orders, provider, tries = Workflows("orders"), Provider(loses_replies=False), Counter()
    bank = resource_of(orders, provider)

    async def charge(step: Step, order: str) -> None:
        tries[order] += not day.has_crashed
        await trio.sleep(60)
        await bank.of(step.node).charge(step.id, order)

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> None:
        await run.step(charge, run.id)

    day = await Day.begin(cluster, orders, hand_over_within=90)
    await day.run(lambda visit: purchase.start(day.node, run_of(visit)), rate=0.2, evening=100)
    assert max(tries.values()) == 1
    assert sorted(provider.charges.values()) == sorted(await statuses(day, orders))


async def test_each_decision_of_an_operator_charges_and_undoes_what_the_page_says(cluster):
    shop, provider, refused, decided = program_of(*SHOP), Provider(loses_replies=False), set(), {}
    orders = Workflows("orders", errors=[shop.Declined], tries=1)
    decisions = [
        (lambda order: orders.resolve(day.node, order, "charge", again=True), ("done", 70, 1)),
        (lambda order: orders.resolve(day.node, order, "charge", error="Declined"), ("failed", 100, 0)),
        (lambda order: orders.resolve(day.node, order, "charge", error="RunCancelled"), ("cancelled", 100, 0)),
        (lambda order: orders.cancel(day.node, order, force=True), ("cancelled", 70, 0)),
    ]

    async def charge(step: Step, order: str) -> None:
        if order not in decided or step.id in refused:  # a provider repeats the error of an idempotency key
            refused.add(step.id)
            raise ConnectionError
        await provider.charge(step.id, order)

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> None:
        async with AsyncExitStack() as undo:
            await run.call(shop.add, run.id, -30)
            undo.push_async_callback(run.call, shop.add, run.id, 30)
            await run.step(charge, run.id)
            undo.pop_all()

    async def operate():
        while True:
            await trio.sleep(5)
            async for order, _ in orders.runs(day.node, "stuck"):
                decide, decided[order] = decisions[len(decided) % len(decisions)]
                await decide(order)

    day = await Day.begin(cluster, orders, shop.wallets)
    await day.run(lambda visit: purchase.start(day.node, run_of(visit)), beside=[operate], evening=45)
    charges = Counter(provider.charges.values())
    assert len(decided) >= len(decisions)
    for order, status in (await statuses(day, orders)).items():
        assert (status, await day.node.call(shop.add, order, 0), charges[order]) == decided[order]


async def test_a_run_with_two_questions_undoes_its_debit_only_if_it_is_cancelled_or_gets_no_answer(cluster):
    shop = program_of(*SHOP)
    approved, confirmed = shop.orders.signal("approved", str), shop.orders.signal("confirmed", str)

    @shop.orders.workflow("book")
    async def book(run: WorkflowRun) -> None:
        async with AsyncExitStack() as undo:
            await run.call(shop.add, run.id, -30)
            undo.push_async_callback(run.call, shop.add, run.id, 30)
            with suppress(TimeoutError):
                await run.wait(approved, within=600)
                await run.wait(confirmed, within=30)
                undo.pop_all()

    async def act(visit):
        order = run_of(visit)
        await book.start(day.node, order)
        await approved.send(day.node, order, "bob")
        await trio.sleep(4)
        if order in confirming:
            await confirmed.send(day.node, order, "eve")
        elif order in cancelling:
            await shop.orders.cancel(day.node, order)

    confirming, cancelling = {"run 0", "run 3", "run 6"}, {"run 1", "run 4", "run 7"}
    day = await Day.begin(cluster, shop.orders, shop.wallets)
    await day.run(act, may_raise=NoSuchRun, evening=65)
    ends = await statuses(day, shop.orders)
    for order in {run_of(visit) for visit in day.answered}:
        assert ends[order] == ("cancelled" if order in cancelling else "done")
        assert await day.node.call(shop.add, order, 0) == (70 if order in confirming else 100)


async def test_each_round_of_a_run_races_children_with_drawn_ids_and_pays_one_of_them(cluster):
    shop = program_of(*SHOP, "async def race")

    @shop.orders.workflow("rounds")
    async def rounds(run: WorkflowRun, left: int) -> None:
        children = sorted({str(await run.uuid()) for _ in range(2)})
        for child in children:
            await shop.ask.start(run, child, run.id, 4)
        while (winner := await run.wait(shop.answered, within=60)) not in children:
            pass
        for child in children:
            await run.step(shop.withdraw, child)
        await run.call(shop.add, winner, 1)
        if left:
            await run.continue_as(rounds, left - 1)

    day = await Day.begin(cluster, shop.orders, shop.wallets)
    await day.run(lambda visit: rounds.start(day.node, f"run {visit.number // 30}", 1), evening=50)
    ends = await statuses(day, shop.orders)
    parents = {run_id for run_id in ends if run_id.startswith("run")}
    assert {ends[parent] for parent in parents} == {"done"}
    balances = Counter([await day.node.call(shop.add, child, 0) for child in sorted(ends.keys() - parents)])
    assert balances == {100: 2 * len(parents), 101: 2 * len(parents)}


async def test_a_reminder_starts_a_run_with_its_write_and_a_handler_that_raises_starts_none(cluster):
    shop = program_of(*SHOP)
    shop.orders.started_by(shop.balances)

    @shop.wallets.on("order", once=True, cancellable=True)
    async def order(request: Request, run_id: str) -> None:
        own = shop.balances.of(request)
        if request.key_text not in USERS[::6]:
            await shop.purchase.start(own, run_id, request.key_text, "valid")
            raise ValueError("no such customer")
        await own.remind("renew", after=0, id=run_id, data=run_id)

    @shop.balances.on_reminder("renew", once=False)
    async def renew(request: Request, reminder: Reminder) -> None:
        own = shop.balances.of(request)
        own.state += 30
        await shop.purchase.start(own, reminder.data, request.key_text, "valid")

    day = await Day.begin(cluster, shop.orders, shop.wallets)
    await day.run(lambda visit: day.node.call(order, visit.user, visit.id), may_raise=ValueError, evening=60)
    day.assert_each_counts_once(list(await statuses(day, shop.orders)))
    assert {await day.node.call(shop.add, user, 0) for user in USERS} == {100}
