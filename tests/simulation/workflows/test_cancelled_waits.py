"""A shield puts a cancellation off, a signal outlasts its renaming, and many steps share the watch of their run."""

import pytest
import trio

from swimring.mux import Limits
from swimring.recipes import RunCancelled, Step, WorkflowRun, Workflows
from tests.support.state.between_keys import start


@pytest.mark.parametrize("has_sibling", [False, True])
async def test_a_shield_puts_off_the_cancellation_of_its_run(cluster, has_sibling):
    orders, refunds = Workflows("orders"), []

    async def refund(step: Step) -> None:
        refunds.append(step.run_id)

    async def refund_later(run):
        with trio.CancelScope(shield=True):
            await run.sleep(5)
            await run.step(refund)
        await run.sleep(3600)

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> None:
        async with trio.open_nursery() as nursery:
            if has_sibling:
                nursery.start_soon(run.sleep, 3600)
            await refund_later(run)

    node = await start(cluster, 1, orders)
    await purchase.start(node, "o1")
    await trio.sleep(1)
    await orders.cancel(node, "o1")
    with trio.fail_after(60), pytest.raises(RunCancelled):
        await purchase.result(node, "o1")
    assert refunds == ["o1"]


async def test_a_run_waits_for_a_program_that_has_its_unread_signal(cluster):
    def program(name):
        orders = Workflows("orders")
        approved = orders.signal(name, str)

        @orders.workflow("purchase")
        async def purchase(run: WorkflowRun) -> str:
            await run.sleep(20)
            return await run.wait(approved, within=5)

        return orders, approved, purchase

    orders, approved, purchase = program("approved")
    [old] = await cluster.start(1, orders)
    await purchase.start(old.node, "o1")
    await approved.send(old.node, "o1", "bob")
    [renamed] = await cluster.start(1, program("accepted")[0])
    await old.drain()
    await trio.sleep(30)
    [restored] = await cluster.start(1, program("approved")[0])
    await renamed.drain()
    with trio.fail_after(600):
        assert await purchase.result(restored.node, "o1") == "bob"


async def test_more_steps_than_streams_are_interrupted(cluster):
    flows, interrupted = Workflows("flows"), []

    async def work(step: Step, number: int) -> None:
        with step.interruptible():
            await trio.sleep(600)
        interrupted.append(step.run_id)

    @flows.workflow("fan_out")
    async def fan_out(run: WorkflowRun) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(16):
                nursery.start_soon(run.step, work, number)

    node = await start(cluster, 1, flows, limits=Limits(streams=150))
    for number in range(5):
        await fan_out.start(node, f"r{number}")
        await trio.sleep(1)
    await flows.cancel(node, "r4")
    await trio.sleep(5)
    assert interrupted == ["r4"] * 16
