"""The reminder of a run is served without a caller, and is still observed, bounded and ended as a handler is."""

import pytest
import trio
from opentelemetry.trace import SpanKind

from swimring import Instrument, Service
from swimring.ownership.reminders.dispatcher import BEGIN_WITHIN
from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.recipes.workflows import service as workflow_service
from swimring.recipes.workflows.execution.runner import Runner
from swimring.service import builtin_api
from swimring.testing import nothing_leaks
from tests.support.monitoring.span_recorder import collecting
from tests.support.recipes.workflow_shop import start

pytestmark = pytest.mark.slow


class Jobs(Instrument):
    """Runs of one step, and the ends of their reminders."""

    def __init__(self, **options):
        self.flows, self.steps, self.sent, self.served = Workflows("flows", **options), [], [], []

        async def work(step: Step, seconds: float) -> None:
            self.steps.append(step.run_id)
            await trio.sleep(seconds)

        @self.flows.workflow("job")
        async def job(run: WorkflowRun, seconds: float) -> None:
            await run.step(work, seconds)

        self.job = job

    def call_finished(self, ns, cmd, key, outcome, seconds):
        if ns == "flows":
            self.sent.append(cmd)

    def handler_finished(self, ns, cmd, key, outcome, seconds):
        if cmd == "reminder run":
            self.served.append((key, outcome, round(seconds)))


async def test_a_run_sends_no_call_and_passes_no_middleware_but_is_counted_and_traced(cluster):
    jobs, passed = Jobs(), []

    @jobs.flows.middleware
    async def note(request, call_next):
        passed.append(request.message["cmd"])
        return await call_next(request)

    [client], [one] = await start(cluster, 1, Service("client")), await start(cluster, 1, jobs.flows)
    with one.node.observed_by(jobs), collecting() as collector, one.node.observed_by(collector.tracing):
        for run_id in "ab":
            await trio.sleep(20)  # a run is timed from its own beginning, however long its node was idle
            await jobs.job.start(client.node, run_id, 3)
            await trio.sleep(1)
            assert one.node.statistics().calls.handling == 1
            await jobs.job.result(client.node, run_id)
    assert (jobs.sent, passed) == ([], ["job", "job.result"] * 2)
    assert jobs.served == [("a", "ok", 3), ("b", "ok", 3)]
    spans = collector.spans("flows/reminder run")
    assert [(span.kind, span.parent) for span in spans] == [(SpanKind.SERVER, None)] * 2


async def test_runs_beyond_at_once_wait_and_a_long_one_is_not_cut_off(cluster):
    jobs = Jobs(at_once=1)
    [one] = await cluster.start(1, jobs.flows)
    with one.node.observed_by(jobs):
        await jobs.job.start(one.node, "a", BEGIN_WITHIN + 5)
        await jobs.job.start(one.node, "b", 0)
        await trio.sleep(BEGIN_WITHIN)
        assert jobs.steps == ["a"]
        await jobs.job.result(one.node, "b")
    assert jobs.served == [("a", "ok", BEGIN_WITHIN + 5), ("b", "ok", 0)]


async def test_a_reminder_that_hangs_before_its_first_commit_is_cancelled_and_repeated(cluster, monkeypatch):
    async def hang(*_, **__):
        await trio.sleep_forever()

    jobs = Jobs()
    [one] = await cluster.start(1, jobs.flows)
    with one.node.observed_by(jobs):
        with monkeypatch.context() as patch:
            patch.setattr(Runner, "handle_reminder", hang)
            await jobs.job.start(one.node, "a", 0)
            await trio.sleep(1)
        await jobs.job.result(one.node, "a")
    assert jobs.served == [("a", "DeadlineExceeded", BEGIN_WITHIN), ("a", "ok", 0)]


@pytest.mark.parametrize("event", ["drain", "restart of the key"])
async def test_a_run_whose_reminder_is_ended_from_outside_goes_on_without_repeating_its_step(cluster, event):
    jobs = Jobs()
    nodes = await start(cluster, 2, jobs.flows)
    owner = cluster.owner_of("a", service=jobs.flows)
    [other] = [one for one in nodes if one is not owner]
    with owner.node.observed_by(jobs):
        await jobs.job.start(other.node, "a", 5)
        await trio.sleep(1)
        if event == "drain":
            await owner.drain()
        else:
            await owner.node.call(builtin_api.restart_key, None, "flows", b"a")
        with trio.fail_after(10):
            await jobs.job.result(other.node, "a")
    assert jobs.steps == ["a"]
    assert jobs.served[0][1] != "ok"


async def test_a_try_that_runs_under_the_name_of_one_that_has_just_ended_is_not_handed_in(cluster, monkeypatch):
    monkeypatch.setattr(workflow_service, "_new_token", lambda *_: "same")  # as if the database had lost its commits
    jobs = Jobs()
    [one] = await cluster.start(1, jobs.flows)
    with trio.fail_after(12):
        for seconds in 0, 10:
            await jobs.job.start(one.node, "a", seconds)
            await jobs.job.result(one.node, "a")
            await jobs.flows.delete(one.node, "a")
    assert jobs.steps == ["a", "a"]


async def test_a_hand_in_may_end_after_a_later_try_of_the_same_name(cluster, monkeypatch):
    monkeypatch.setattr(workflow_service, "_new_token", lambda *_: "same")
    jobs, began, may_end = Jobs(), trio.Event(), trio.Event()

    @jobs.flows.middleware
    async def delay_hand_in(request, call_next):
        if request.message["cmd"] == "swimring.hand_in":
            began.set()
            await may_end.wait()
        return await call_next(request)

    [one] = await cluster.start(1, jobs.flows)
    with trio.fail_after(20):
        await jobs.job.start(one.node, "a", 2)
        await trio.sleep(1)
        await jobs.flows.cancel(one.node, "a", force=True)  # so no run takes the result of the step
        await jobs.flows.delete(one.node, "a")
        await began.wait()
        for run_id in "ab":
            await jobs.job.start(one.node, run_id, 0)
            await jobs.job.result(one.node, run_id)
            may_end.set()
            await trio.sleep(1)
    assert jobs.steps == ["a", "a", "b"]


async def test_a_run_counts_as_a_call_in_the_bound_of_tasks_of_a_simulation(cluster):
    flows = Workflows("flows")

    async def work(step: Step, part: int) -> None:
        await trio.sleep(3)

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        async with trio.open_nursery() as nursery:
            for part in range(4):
                nursery.start_soon(run.step, work, part)

    [one] = await cluster.start(1, flows)
    cluster.check(nothing_leaks(tasks=150))
    for number in range(50):
        await job.start(one.node, f"run {number}")
    for number in range(50):
        await job.result(one.node, f"run {number}")
