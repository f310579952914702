"""Whole lives of runs that take little time: through crashes, and through an operator's hands."""

from contextlib import nullcontext, suppress

import pytest
import trio

from swimring import Request, Service
from swimring.recipes import NoSuchRun, RunCancelled, Step, WorkflowRun, Workflows
from swimring.recipes.workflows.execution import tries
from tests.support.recipes.workflow_shop import wait_stuck
from tests.support.state.one_key import Declined

pytestmark = pytest.mark.quick


@pytest.mark.slow
async def test_a_run_that_advances_between_crashes_is_never_parked(cluster):
    flows = Workflows("flows")
    crashes, asked = trio.open_memory_channel(1)

    async def work(step: Step, number: int) -> None:
        if step.attempt == 1:
            crashes.send_nowait(number)
            await trio.sleep_forever()

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        for number in range(4):
            await run.step(work, number)

    [host] = await cluster.start(1, flows)
    await job.start(host.node, "a")
    with trio.fail_after(300):
        for number in range(4):
            assert await asked.receive() == number
            await cluster.power_cut()
        await job.result(host.node, "a")


@pytest.mark.slow
async def test_progress_also_makes_up_for_an_earlier_crash_without_any(cluster):
    flows = Workflows("flows")
    crashes, asked = trio.open_memory_channel(1)
    places = ["replay", "charge", "ship"]

    def crash_once_at(place):
        if places and places[0] == place:
            crashes.send_nowait(places.pop(0))
            host.crash()

    async def work(step: Step, name: str) -> None:
        crash_once_at(name)
        await trio.sleep(0.1)

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        await run.sleep(5)  # so the crash in the function falls into a later attempt than the start
        crash_once_at("replay")
        await run.step(work, "charge")
        await run.step(work, "ship")

    [host] = await cluster.start(1, flows)
    await job.start(host.node, "a")
    with trio.fail_after(60):
        for place in "replay", "charge", "ship":  # three crashes in a row without progress would park the run
            assert await asked.receive() == place
            await host.restart()
        await job.result(host.node, "a")


async def test_a_resolved_run_ends_with_the_operators_result_and_is_deleted_after_keep(cluster):
    flows = Workflows("flows", tries=1, keep=3)

    async def work(step: Step) -> int:
        raise OSError

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> int:
        return await run.step(work)

    [host] = await cluster.start(1, flows)
    await job.start(host.node, "a")
    await wait_stuck(flows, host.node, "a")
    await flows.resolve(host.node, "a", "work", result=7)
    await trio.sleep(2)
    assert await job.result(host.node, "a") == 7
    await trio.sleep(2)
    with pytest.raises(NoSuchRun):
        await flows.status(host.node, "a")


@pytest.mark.parametrize(("options", "refunds"), [({}, 1), ({"force": True}, 0)], ids=["by default", "forced"])
async def test_a_cancelled_run_compensates_unless_forced_and_stays_for_keep(cluster, options, refunds):
    flows = Workflows("flows", keep=5)
    refunded = []

    async def refund(step: Step) -> None:
        refunded.append(step.id)

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        try:
            await run.sleep(3600)
        except RunCancelled:
            await run.step(refund)
            raise

    [host] = await cluster.start(1, flows)
    await job.start(host.node, "a")
    await trio.sleep(1)
    await flows.cancel(host.node, "a", **options)
    await trio.sleep(3)
    assert ((await flows.status(host.node, "a")).status, len(refunded)) == ("cancelled", refunds)
    await trio.sleep(3)
    with pytest.raises(NoSuchRun):
        await flows.status(host.node, "a")


@pytest.mark.parametrize(("declines", "status"), [(2, "done"), (100, "stuck")])
async def test_a_group_of_errors_reaches_a_run_only_if_none_may_have_been_left_out(cluster, declines, status):
    bank, flows = Service("bank", errors=[Declined]), Workflows("flows", tries=1)
    bank.own_keys(int, replicas=0)

    @bank.on("pay", once=True)
    async def pay(request: Request) -> None:
        raise ExceptionGroup("all cards", [Declined() for _ in range(declines)])

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        with suppress(Declined):
            await run.call(pay, "ada")

    [host] = await cluster.start(1, bank, flows)
    await job.start(host.node, "a")
    await trio.sleep(1)
    assert (await flows.status(host.node, "a")).status == status


async def test_a_child_that_has_woken_its_parent_is_deleted_after_keep(cluster):
    flows = Workflows("flows", keep=10)

    @flows.workflow("child")
    async def child(run: WorkflowRun) -> None:
        await run.sleep(3)

    @flows.workflow("parent")
    async def parent(run: WorkflowRun) -> None:
        await child.start(run, "child")
        await child.result(run, "child")

    [host] = await cluster.start(1, flows)
    await parent.start(host.node, "parent")
    await parent.result(host.node, "parent")
    await trio.sleep(12)
    with pytest.raises(NoSuchRun):
        await flows.status(host.node, "child")


@pytest.mark.parametrize("compensates", [False, True])
async def test_a_failed_run_is_retried_only_if_it_has_not_compensated(cluster, compensates):
    flows = Workflows("flows", errors=[Declined])

    async def charge(step: Step) -> None:
        raise Declined

    async def release(step: Step) -> None:
        pass

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        try:
            await run.step(charge)
        finally:
            if compensates:
                await run.step(release)

    [host] = await cluster.start(1, flows)
    await job.start(host.node, "a")
    with pytest.raises(Declined):
        await job.result(host.node, "a")
    with pytest.raises(ValueError, match="compensat") if compensates else nullcontext():
        await flows.retry(host.node, "a")


async def test_a_wide_run_has_a_bounded_number_of_steps_in_flight(cluster, monkeypatch):
    monkeypatch.setattr(tries, "MAX_EFFECTS", 2)
    flows = Workflows("flows")
    begun = []

    async def work(step: Step, number: int) -> None:
        begun.append(number)
        await trio.sleep(2)

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(run.step, work, number)

    [host] = await cluster.start(1, flows)
    await job.start(host.node, "a")
    await trio.sleep(1)
    assert len(begun) == 2
    await job.result(host.node, "a")
    assert sorted(begun) == [*range(5)]
