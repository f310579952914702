"""Work that lasts long holds up no other work, and only the time limit that was chosen for it ends it."""

import pytest
import trio

from swimring import DeadlineExceeded, Reminder, Request, Service
from swimring.mux import Limits
from swimring.recipes import Run, Schedule, Step, WorkflowRun, Workflows
from tests.support.state.between_keys import logged, start

SHORT_LIVES = Limits(call_lifetime=20)


@pytest.mark.parametrize(("bound", "begun"), [(None, 70), (64, 64)])
async def test_hung_reminders_give_up_their_slots_unless_the_bound_was_chosen(cluster, bound, begun):
    app, keys = Service("devices"), set()
    devices = app.own_keys(int, durable=True, reminders_at_once=bound)

    @app.on("add", once=True)
    async def add(request: Request) -> None:
        await devices.of(request).remind("poll", after=1)

    @devices.on_reminder("poll", once=False)
    async def poll(request: Request, reminder: Reminder) -> None:
        keys.add(request.key)
        await trio.sleep_forever()

    node = await start(cluster, 1, app)
    for number in range(70):
        await node.call(add, number)
    await trio.sleep(3)
    assert len(keys) == 64
    await trio.sleep(10)
    assert len(keys) == begun


async def test_call_lifetime_ends_only_a_call_without_a_deadline(cluster, caplog):
    app = Service("reports")

    @app.on("make")
    async def make(request: Request) -> str:
        await trio.sleep(60)
        return "done"

    node = await start(cluster, 1, app, limits=SHORT_LIVES)
    with trio.fail_after(100):
        assert await node.call(make, "a") == "done"
    with pytest.raises(DeadlineExceeded):
        await node.call(make, "a")
    assert [line.rpartition(", and ")[2] for line in logged(caplog, "call.overdue")] == ["goes on", "is cancelled"]


async def test_call_lifetime_ends_no_run(cluster):
    flows, tries = Workflows("flows"), []

    async def work(step: Step) -> None:
        tries.append(step.run_id)
        await trio.sleep(200)

    @flows.workflow("import")
    async def import_all(run: WorkflowRun) -> str:
        await run.step(work)
        return "done"

    node = await start(cluster, 1, flows, limits=SHORT_LIVES)
    await import_all.start(node, "i1")
    with trio.fail_after(210):
        assert (await import_all.result(node, "i1"), tries) == ("done", ["i1"])


@pytest.mark.parametrize(("limits", "is_cut"), [(Limits(), False), (Limits(call_lifetime=3000), True)])
async def test_only_a_chosen_call_lifetime_ends_a_job(cluster, limits, is_cut):
    jobs, ends = Schedule("jobs", durable=True), []

    @jobs.run("invoices", every=30 * 86_400)
    async def invoices(run: Run) -> None:
        await trio.sleep(3700)
        ends.append(run.name)

    node = await start(cluster, 1, jobs, limits=limits)
    await jobs.start(node, "invoices")
    await trio.sleep(3750)
    assert ends == ([] if is_cut else ["invoices"])
