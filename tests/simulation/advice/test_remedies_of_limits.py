"""The remedies that the manual gives for limits, and the programs for whose sake those limits exist."""

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.recipes import RunCancelled, Step, WorkflowRun, Workflows
from swimring.testing import PacketKind, Verdict

DAY = 86_400


@pytest.mark.parametrize("retry_by", ["an error of the handler", "a new reminder", "an error of the reminder"])
async def test_a_debit_that_a_quiet_key_has_refused_is_tried_again_and_counts_once(cluster, retry_by):
    app = Service("bank")
    keys = app.own_keys(int, durable=True)
    debits = []

    @app.on("add", once=True)
    async def add(request: Request, cents: int) -> int:
        request.own.state += cents
        return request.own.state

    @app.on("debit", once=True)
    async def debit(request: Request) -> bool:
        debits.append(request.own.state)
        if request.own.state >= 10:
            request.own.state -= 10
            return True
        if retry_by == "an error of the handler":
            raise LookupError("no money yet")
        return False

    @app.on("bill", once=True, cancellable=True)
    async def bill(request: Request) -> None:
        await request.own.remind("collect", after=0)

    @keys.on_reminder("collect", once=False)
    async def collect(request: Request, reminder: Reminder) -> None:
        if await request.node.call(debit, "wallet"):
            return
        if retry_by != "a new reminder":
            raise ConnectionError("the mail about the refusal was not sent")
        await request.own.remind("collect", after=20)

    (one,) = await cluster.start(1, app)
    await one.node.call(bill, "invoice")
    await trio.sleep(30)
    await one.node.call(add, "wallet", 100)
    await trio.sleep(300)
    assert await one.node.call(add, "wallet", 0) == 90
    assert (debits[0], debits[-1]) == (0, 100)


async def test_runs_that_are_cancelled_by_force_after_a_restore_neither_charge_nor_refund(cluster):
    orders = Workflows("orders")
    effects = []

    async def act(step: Step, what: str) -> None:
        await trio.sleep(2)
        effects.append(what)

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> None:
        await run.step(act, f"charge {run.id}")
        try:
            await run.sleep(30)
        except RunCancelled:
            await run.step(act, "refund")
            raise
        await run.step(act, "ship")

    (old,) = await cluster.start(1, orders)
    for run_id, seconds in ("asleep", 10), ("in its step", 1):
        await purchase.start(old.node, run_id)
        await trio.sleep(seconds)
    old.crash()
    (new,) = await cluster.start(1, orders, paused=True)
    for run_id in "asleep", "in its step":
        await orders.cancel(new.node, run_id, force=True)
    await new.node.set_for_all("reminders", "running")
    await trio.sleep(120)
    assert effects == ["charge asleep"]


def counters(name="counters", **options):
    app = Service(name)
    app.own_keys(int, **{"replicas": 0} | options)

    @app.on("add", once=False)
    async def add(request: Request, count: int) -> int:
        request.own.state += count
        if options.get("durable"):
            await request.own.checkpoint()
        return request.own.state

    return app, add


@pytest.mark.parametrize("remedy", ["nine days", "another service"])
async def test_a_further_state_revives_no_expired_key_with_a_remedy(cluster, remedy):
    hourly, add = counters(durable=True, keys="session-1", forget_after=3600)
    (one,) = await cluster.start(1, hourly)
    await one.node.call(add, "session-1", 1)
    await trio.sleep(3 * 3600)
    await one.drain()
    (one,) = await cluster.start(1, counters(durable=True, keys="session-1", forget_after=30 * DAY)[0])
    await trio.sleep(9 * DAY if remedy == "nine days" else DAY)
    await one.drain()
    monthly, _ = counters(durable=True, keys="session-1", forget_after=30 * DAY)
    other = Service("other")
    (monthly if remedy == "nine days" else other).own_keys(int, durable=True, keys="page-1")
    (one,) = await cluster.start(1, monthly, other)
    assert await one.node.call(add, "session-1", 0) == 0


@pytest.mark.parametrize("replicas", [0, 1])
async def test_a_leaving_node_waits_for_its_sidecar_to_return_and_loses_no_state(cluster, replicas):
    class NoSidecar:
        def judge(self, packet):
            return Verdict(cut=leaver.name in (packet.source, packet.target) and packet.kind is not PacketKind.DATAGRAM)

    app, add = counters(replicas=replicas)
    caller, _, leaver = await cluster.start(3, app, profile="lan")
    await cluster.settled()
    for key in range(20):
        await caller.node.call(add, key, 1)
    async with trio.open_nursery() as nursery:
        with cluster.inject(NoSidecar()):
            nursery.start_soon(leaver.drain)
            await trio.sleep(100)
    await cluster.settled()
    assert [await caller.node.call(add, key, 0) for key in range(20)] == [1] * 20


@pytest.mark.parametrize(("sleep", "outcome"), [(1, "cancelled"), (6, "done"), (9, "cancelled")])
async def test_a_sleep_that_ends_within_the_work_shows_that_it_overwrites_a_cancellation(cluster, sleep, outcome):
    app = Service("jobs")
    jobs = app.own_keys(str, replicas=0)

    @app.on("submit", once=True, cancellable=True)
    async def submit(request: Request) -> None:
        await request.own.remind("work", after=5)

    @app.on("cancel", once=True)
    async def cancel(request: Request) -> None:
        request.own.state = "cancelled"

    @app.on("finish", once=True)
    async def finish(request: Request) -> None:
        request.own.state = "done"

    @app.on("status", idempotent=True)
    async def status(request: Request) -> str:
        return request.own.state

    @jobs.on_reminder("work", shared=True)
    async def work(request: Request, reminder: Reminder) -> None:
        if request.own.state != "cancelled":
            await trio.sleep(2)
            await request.node.call(finish, request.key)

    (one,) = await cluster.start(1, app)
    await one.node.call(submit, "job")
    await trio.sleep(sleep)
    await one.node.call(cancel, "job")
    await trio.sleep(10)
    assert await one.node.call(status, "job") == outcome
