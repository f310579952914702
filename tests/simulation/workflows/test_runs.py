"""Runs as their callers see them: starting, sleeping, signals, cancelling, ending."""

import logging
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import pytest
import trio
from opentelemetry.trace import SpanKind
from pydantic import BaseModel, Field

from swimring import ConfigError, InvalidRequest, Request, Service
from swimring.recipes import NoSuchRun, RunCancelled, RunExists, RunFailed, Step, WorkflowRun, Workflows
from tests.support.monitoring.span_recorder import collecting
from tests.support.recipes.workflow_shop import Declined, make_wallets


def make_trials(within=600, **options):
    flows, notes = Workflows("flows", **options), []
    approved = flows.signal("approved", str)

    async def note(step: Step) -> None:
        notes.append(step.run_id)

    @flows.workflow("trial")
    async def trial(run: WorkflowRun, days: float = 3) -> str:
        try:
            await run.sleep(timedelta(days=days))
            return await run.wait(approved, within=within)
        except TimeoutError:
            return "nobody"
        finally:
            await run.step(note)

    return flows, trial, approved, notes


async def test_a_run_starts_once_and_other_arguments_are_refused(cluster):
    flows, trial, _, notes = make_trials()
    [one] = await cluster.start(1, flows)
    await trial.start(one.node, "a")
    await trial.start(one.node, "a", 3)
    with pytest.raises(RunExists):
        await trial.start(one.node, "a", 4)
    with pytest.raises(InvalidRequest, match="days"):
        await trial.start(one.node, "b", "three")
    assert [run_id async for run_id, _ in flows.runs(one.node)] == ["a"]
    assert notes == []


@pytest.mark.parametrize("by_name", [False, True])
async def test_a_workflow_may_have_a_parameter_named_request(cluster, by_name):
    flows = Workflows("flows")

    @flows.workflow("echo")
    async def echo(run: WorkflowRun, request: str) -> str:
        return request

    [one] = await cluster.start(1, flows)
    await (echo.start(one.node, "a", request="tea") if by_name else echo.start(one.node, "a", "tea"))
    assert await echo.result(one.node, "a") == "tea"


async def test_a_run_that_does_not_exist_is_an_error_and_is_not_created(cluster):
    flows, trial, approved, _ = make_trials()
    [one] = await cluster.start(1, flows)
    for use in trial.result, flows.status, flows.steps, flows.cancel, flows.retry, lambda *at: approved.send(*at, "x"):
        with pytest.raises(NoSuchRun):
            await use(one.node, "z")
    assert [key async for key in one.node.keys(flows)] == []


async def test_a_sleep_of_days_holds_no_key_and_outlasts_all_nodes(cluster):
    flows, trial, approved, notes = make_trials()
    [one] = await cluster.start(1, flows)
    for run_id in "abc":
        await trial.start(one.node, run_id)
    await approved.send(one.node, "a", "early")
    await trio.sleep(15)
    assert one.node.ownership_statistics().storage.open_keys == 0
    assert (await flows.status(one.node, "a")).pending == ["sleep"]
    await one.drain()
    cluster.stop_checks()  # one for each virtual second would take long
    await trio.sleep(3 * 86_400 - 60)
    await one.restart()
    await trio.sleep(30)
    assert notes == []
    await trio.sleep(30)
    await one.node.request({"ns": "flows", "cmd": "approved", "key": "c", "value": "bob"})
    assert [await trial.result(one.node, run_id) for run_id in "abc"] == ["early", "nobody", "bob"]
    assert sorted(notes) == ["a", "b", "c"]


async def test_a_signal_that_comes_after_the_time_limit_does_not_count_although_the_run_was_not_executed(cluster):
    flows, trial, approved, _ = make_trials(10, at_once=1)

    async def occupy(step: Step) -> None:
        await trio.sleep(30)

    @flows.workflow("block")
    async def block(run: WorkflowRun) -> None:
        await run.step(occupy)

    [one] = await cluster.start(1, flows)
    await trial.start(one.node, "a", 0)
    await block.start(one.node, "b")
    await trio.sleep(20)
    await approved.send(one.node, "a", "late")
    assert await trial.result(one.node, "a") == "nobody"


async def test_signals_arrive_in_order_and_are_bounded(cluster):
    flows = Workflows("flows")
    number, go = flows.signal("number", int), flows.signal("go", bytes)

    @flows.workflow("gather")
    async def gather(run: WorkflowRun) -> list[int]:
        await run.sleep(100)
        return [await run.wait(number) for _ in range(101)]

    [one] = await cluster.start(1, flows)
    await gather.start(one.node, "a")
    with pytest.raises(ValueError, match="65536 bytes"):
        await go.send(one.node, "a", bytes(70_000))
    for value in range(100):
        await number.send(one.node, "a", value)
    with pytest.raises(ValueError, match="at most 100 signals"):
        await number.send(one.node, "a", 100)
    await trio.sleep(110)
    await number.send(one.node, "a", 100)
    assert await gather.result(one.node, "a") == list(range(101))
    with pytest.raises(NoSuchRun, match="has ended"):
        await number.send(one.node, "a", 0)


async def test_cancel_raises_once_in_a_sleep_and_force_runs_no_code(cluster):
    flows, trial, _, notes = make_trials()
    [one] = await cluster.start(1, flows)
    for run_id in "ab":
        await trial.start(one.node, run_id)
    await trio.sleep(10)
    await flows.cancel(one.node, "a")
    await flows.cancel(one.node, "b", force=True)
    for run_id in "ab":
        with pytest.raises(RunCancelled):
            await trial.result(one.node, run_id)
    assert notes == ["a"]
    assert (await flows.counts(one.node))["cancelled"] == 2


async def test_cancel_skips_no_step_and_the_workflow_may_go_on(cluster):
    flows, ran = Workflows("flows"), []

    async def work(step: Step, number: int) -> None:
        await trio.sleep(5)
        ran.append(number)

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> str:
        await run.step(work, 1)
        await run.step(work, 2)
        with suppress(RunCancelled):
            await run.sleep(0)
            return "not cancelled"
        await run.sleep(10)
        return "went on"

    [one] = await cluster.start(1, flows)
    await job.start(one.node, "a")
    await trio.sleep(1)
    await flows.cancel(one.node, "a")
    assert (await job.result(one.node, "a"), ran) == ("went on", [1, 2])


async def test_a_run_is_forgotten_after_keep_and_its_id_then_pays_again(cluster):
    (wallets, add), flows, ids = make_wallets(), Workflows("flows", keep=10), []

    async def note(step: Step) -> None:
        ids.append(step.id)

    @flows.workflow("pay")
    async def pay(run: WorkflowRun) -> int:
        await run.step(note)
        return await run.call(add, "shop", 1)

    [one] = await cluster.start(1, flows, wallets)
    for paid in 1, 2:
        await pay.start(one.node, "a")
        assert await pay.result(one.node, "a") == paid
        await trio.sleep(8)
        assert (await flows.status(one.node, "a")).status == "done"
        await trio.sleep(4)
        assert [run async for run in flows.runs(one.node)] == []
    assert len(set(ids)) == 2


@dataclass
class OverLimit(Exception):
    by: Decimal


async def test_a_declared_error_reaches_the_caller_and_any_other_is_run_failed_with_its_line(cluster, caplog):
    flows = Workflows("flows", errors=[OverLimit, Declined, PermissionError])

    async def refuse(step: Step, how: str) -> None:
        raise OverLimit(Decimal("0.10")) if how == "step" else PermissionError("no")

    async def fail(error):
        raise error

    @flows.workflow("job")
    async def job(run: WorkflowRun, how: str) -> None:
        if how == "nursery":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail, Declined())
                nursery.start_soon(fail, KeyError("bug"))
        await run.step(refuse, how)

    [one] = await cluster.start(1, flows)
    for how in "step", "built in", "nursery":
        await job.start(one.node, how, how)
    with pytest.raises(OverLimit) as raised:
        await job.result(one.node, "step")
    assert raised.value.by == Decimal("0.10")
    with pytest.raises(PermissionError):
        await job.result(one.node, "built in")
    with pytest.raises(RunFailed, match=r"KeyError: 'bug' \(raised at test_runs.py:\d+\)"):
        await job.result(one.node, "nursery")
    assert [one.event for one in caplog.records if one.levelno >= logging.ERROR] == ["run.failed"]


class Order(BaseModel):
    cents: int
    tags: set[str] = set()

    def model_post_init(self, _context):
        self.tags.add("checked")


async def test_models_and_fields_of_pydantic_work_as_arguments_and_results(cluster):
    flows = Workflows("flows")

    async def double(step: Step, order: Order) -> Order:
        return Order(cents=2 * order.cents, tags=order.tags)

    @flows.workflow("job")
    async def job(run: WorkflowRun, order: Order, *, times: int = Field(2, gt=0)) -> Order:
        for _ in range(times):
            order = await run.step(double, order)
            await run.sleep(5)
        return order

    [one] = await cluster.start(1, flows)
    await job.start(one.node, "a", Order(cents=1, tags=set("abcdef")))
    assert await job.result(one.node, "a") == Order(cents=4, tags=set("abcdef"))
    with pytest.raises(InvalidRequest, match="times"):
        await job.start(one.node, "b", Order(cents=1), times=0)
    with pytest.raises(ValueError, match="at most 65536"):
        await job.start(one.node, "b", Order(cents=1, tags={"x" * 70_000}))


async def test_a_start_by_a_handler_is_atomic_with_its_write(cluster):
    flows, carts, others = Workflows("flows"), Service("carts"), Service("others")
    states, undeclared = carts.own_keys(int, durable=True), others.own_keys(int, replicas=0)
    flows.started_by(states)

    @flows.workflow("ship")
    async def ship(run: WorkflowRun, items: int) -> int:
        return items

    @carts.on("check_out", once=True, cancellable=True)
    async def check_out(request: Request, items: int) -> None:
        await ship.start(states.of(request), f"ship {items}", items)
        if items < 0:
            raise ValueError

    [one] = await cluster.start(1, flows, carts)
    with pytest.raises(ValueError):
        await one.node.call(check_out, "ada", -1)
    await one.node.call(check_out, "ada", 2)
    await cluster.power_cut()
    await trio.sleep(60)
    assert [run_id async for run_id, _ in flows.runs(one.node)] == ["ship 2"]
    assert await ship.result(one.node, "ship 2") == 2
    with pytest.raises(ConfigError, match="started_by"):
        await ship.start(undeclared.opened(0), "x", 1)


async def test_an_endless_loop_starts_a_successor_and_a_run_signals_another(cluster):
    flows = Workflows("flows")
    over = flows.signal("over", int)

    @flows.workflow("tick")
    async def tick(run: WorkflowRun, number: int) -> None:
        await run.sleep(5)
        await (tick.start(run, f"tick {number + 1}", number + 1) if number < 3 else over.send(run, "end", number))

    @flows.workflow("end")
    async def end(run: WorkflowRun) -> int:
        return await run.wait(over)

    [one] = await cluster.start(1, flows)
    await end.start(one.node, "end")
    await tick.start(one.node, "tick 1", 1)
    assert await end.result(one.node, "end") == 3


async def test_result_waits_through_an_outage_of_the_storage_that_ends_a_plain_call(cluster):
    flows, trial, approved, _ = make_trials()
    [one] = await cluster.start(1, flows)
    await trial.start(one.node, "a", 20 / 86_400)
    await approved.send(one.node, "a", "bob")

    async def take_storage_away():
        with cluster.storage_away([one]):
            await trio.sleep(100)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_storage_away)
        assert await trial.result(one.node, "a") == "bob"


async def test_at_once_bounds_the_runs_of_a_node_and_delays_no_reminder_of_another_service(cluster):
    flows, shop, running, late = Workflows("flows", at_once=5), Service("shop"), Counter(), []
    holds = shop.own_keys(int, durable=True, idle=1)

    async def slow(step: Step) -> None:
        running["now"] += 1
        running["most"] = max(running["most"], running["now"])
        await trio.sleep(10)
        running.update(now=-1, done=1)

    @flows.workflow("job")
    async def job(run: WorkflowRun) -> None:
        await run.step(slow)

    @shop.on("hold", once=True)
    async def hold(request: Request) -> None:
        await holds.of(request).remind("expire", after=15)

    @holds.on_reminder("expire", once=False)
    async def expire(request: Request, reminder) -> None:
        late.append(reminder.late)

    [one] = await cluster.start(1, flows, shop)
    for number in range(30):
        await job.start(one.node, number)
    await one.node.call(hold, "seat")
    await trio.sleep(5)
    assert one.node.statistics().gauges["flows"].items() >= {("executing_runs", 5), ("running_steps", 5)}
    await trio.sleep(100)
    assert (running["most"], running["done"]) == (5, 30)
    assert late[0] < 1
    assert one.node.statistics().gauges["flows"]["done_since_start"] == 30


async def test_each_try_is_a_span_in_the_trace_that_started_the_run(cluster):
    (wallets, add), flows = make_wallets(), Workflows("flows")

    async def charge(step: Step) -> None:
        if step.attempt == 1:
            raise ConnectionError
        await step.node.call(add, "fees", 1)

    @flows.workflow("pay")
    async def pay(run: WorkflowRun) -> None:
        await run.sleep(100)
        await run.step(charge)

    [one] = await cluster.start(1, flows, wallets)
    with collecting() as found, one.node.observed_by(found.tracing):
        with found.tracer.start_as_current_span("checkout") as checkout:
            await pay.start(one.node, "a")
        await pay.result(one.node, "a")
    failed, repeated = found.spans("flows/step charge")
    assert failed.context.trace_id == repeated.context.trace_id == checkout.context.trace_id
    assert (failed.attributes["error.type"], repeated.attributes["swimring.attempt"]) == ("ConnectionError", 1)
    assert found.only("wallets/add", SpanKind.INTERNAL).parent.span_id == repeated.context.span_id


@pytest.mark.parametrize("options", [{"at_once": 0}, {"tries": 1.5}, {"keep": 0}, {"step_within": -1}, {"errors": 5}])
def test_wrong_options_are_refused(options):
    with pytest.raises(ConfigError):
        Workflows("flows", **options)


def test_functions_that_cannot_be_workflows_are_refused():
    async def fine(run: WorkflowRun) -> None: ...
    async def without_run() -> None: ...
    async def with_any_fields(run: WorkflowRun, **fields: int) -> None: ...
    async def with_a_lock(run: WorkflowRun, lock: trio.Lock) -> None: ...

    flows = Workflows("flows")
    for function in without_run, with_any_fields, with_a_lock, lambda run: None:
        with pytest.raises(ConfigError):
            flows.workflow("job")(function)
    with pytest.raises(ConfigError, match="registered once"):
        flows.workflow("status")(fine)
    with pytest.raises(ConfigError, match="version"):
        flows.workflow("job", version=0)


def test_a_client_on_asyncio_declares_workflows_without_importing_trio():
    program = "import sys; from swimring.recipes import Workflows; Workflows('a'); sys.exit('trio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
