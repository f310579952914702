"""The conditions that the manual gives for advice that is followed twice in one program, or during a failover."""

import pytest
import trio

from swimring.recipes import Cache, Locks, WorkflowRun, Workflows
from tests.support.simulation.ordinary_day import Day

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


@pytest.mark.parametrize(("is_shared", "answer"), [(True, "late"), (False, "second")])
async def test_a_late_signal_answers_the_next_question_unless_that_has_its_own(cluster, is_shared, answer):
    orders = Workflows("orders")
    first = orders.signal("first", str)
    second = first if is_shared else orders.signal("second", str)

    @orders.workflow("ask")
    async def ask(run: WorkflowRun) -> str:
        try:
            return await run.wait(first, within=1)
        except TimeoutError:
            await run.sleep(10)
        return await run.wait(second)

    [one] = await cluster.start(1, orders)
    await ask.start(one.node, "o1")
    await trio.sleep(2)
    await first.send(one.node, "o1", "late")
    await second.send(one.node, "o1", "second")
    assert await ask.result(one.node, "o1") == answer


@pytest.mark.parametrize(("draws_id", "children"), [(False, 1), (True, 2)])
async def test_each_round_of_a_run_starts_a_child_only_with_a_new_id(cluster, draws_id, children):
    orders = Workflows("orders")

    @orders.workflow("ship")
    async def ship(run: WorkflowRun) -> None:
        pass

    @orders.workflow("monthly")
    async def monthly(run: WorkflowRun, month: int) -> None:
        child = str(await run.uuid()) if draws_id else f"{run.id} ship"
        await ship.start(run, child)
        await ship.result(run, child)
        if month == 1:
            await run.continue_as(monthly, 2)

    [one] = await cluster.start(1, orders)
    await monthly.start(one.node, "o1", 1)
    await monthly.result(one.node, "o1")
    assert (await orders.counts(one.node))["done"] == 1 + children


async def test_a_near_copy_keeps_a_none_beyond_missing_for(cluster):
    rows = {}

    async def load(key: str) -> str | None:
        return rows.get(key)

    pages = Cache("pages", str, load=load, fresh_for=60, near_for=20)
    [one] = await cluster.start(1, pages)
    await pages.get(one.node, "home")
    rows["home"] = "new"
    await trio.sleep(15)
    assert await pages.get(one.node, "home") is None
    await trio.sleep(10)
    assert await pages.get(one.node, "home") == "new"


async def test_the_lease_of_a_crashed_holder_starts_again_when_its_lock_moves(cluster):
    locks, is_held = Locks("locks", replicas=1), trio.Event()

    async def lead(node):
        async with locks.hold(node, "leader"):
            is_held.set()
            await trio.sleep_forever()

    day = await Day.begin(cluster, locks)
    [leader] = await cluster.start(1, beside=lead)
    await is_held.wait()
    leader.crash()
    await trio.sleep(locks.lease * 2 / 3)
    await cluster.owner_of("leader", service="locks").drain()
    await trio.sleep(locks.lease * 2 / 3)
    assert (await locks.holder(day.node, "leader")).name == leader.name
