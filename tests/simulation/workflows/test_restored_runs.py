"""After a restore, runs repeat their steps under the same ids. New work never gets the ids of earlier work."""

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.recipes import NoSuchRun, Step, WorkflowRun, Workflows

pytestmark = pytest.mark.slow

ROUND = 60
"""Seconds between two charges of a subscription."""
TABLES = "swimring_states", "swimring_records", "swimring_entries"


class Payments:
    """Workflows that charge once. ``charges`` has each request to the bank, with its idempotency key."""

    def __init__(self):
        self.flows = Workflows("payments")
        self.charges = []

        async def charge(step: Step, what: str) -> None:
            self.charges.append((what, step.id))

        @self.flows.workflow("pay")
        async def pay(run: WorkflowRun, items: set[str] | None = None) -> None:
            await run.step(charge, run.id)

        async def check_credit(step: Step) -> None:
            await trio.sleep(80)  # the answers of a key grow older only while it is open

        @self.flows.workflow("pay_if_approved")
        async def pay_if_approved(run: WorkflowRun) -> None:
            await run.step(check_credit)
            await run.wait(self.approved)
            await run.step(charge, run.id)

        self.approved = self.flows.signal("approved", bool)
        self.pay = pay
        self.pay_if_approved = pay_if_approved

    async def approve_and_delete(self, node):
        await trio.sleep(70)  # so the signal takes the place of the start among the answers of the key
        await self.approved.send(node, "rent", True)
        await self.pay_if_approved.result(node, "rent")
        await self.flows.delete(node, "rent")

    @property
    def ids(self):
        return {step_id for _, step_id in self.charges}


def back_up(cluster):
    for table in TABLES:
        cluster.database._connection.execute(f"CREATE TABLE backup_{table} AS SELECT * FROM {table}")


async def restore(cluster, node):
    node.crash()
    await trio.sleep(60)
    for table in TABLES:
        cluster.database._connection.execute(f"DELETE FROM {table}")
        cluster.database._connection.execute(f"INSERT INTO {table} SELECT * FROM backup_{table}")
    await node.restart()


async def test_the_rounds_after_a_backup_keep_their_step_ids_through_a_restore(cluster):
    subscriptions = Workflows("subscriptions")
    charges = []

    async def charge(step: Step, month: int) -> None:
        charges.append((month, step.id))

    @subscriptions.workflow("subscribe")
    async def subscribe(run: WorkflowRun, month: int) -> None:
        await run.step(charge, month)
        await run.sleep(ROUND)
        if month < 3:
            await run.continue_as(subscribe, month + 1)

    [node] = await cluster.start(1, subscriptions)
    await subscribe.start(node.node, "ada", 1)
    await trio.sleep(ROUND / 2)
    back_up(cluster)
    await subscribe.result(node.node, "ada")
    await restore(cluster, node)
    await subscribe.result(node.node, "ada")
    assert [month for month, _ in charges] == [1, 2, 3, 2, 3]
    assert charges[3:] == charges[1:3]
    assert len({step_id for _, step_id in charges}) == 3


async def test_runs_that_a_run_starts_after_the_backup_keep_their_step_ids(cluster):
    payments = Payments()
    pay = payments.pay
    desk = Service("desk")
    desk.own_keys(int, durable=True)

    @desk.on("bill", once=True, cancellable=True)
    async def bill(request: Request) -> None:
        await pay.start(request.node, "by a handler")

    async def start_in_step(step: Step) -> None:
        await pay.start(step.node, "by a step")

    @payments.flows.workflow("child")
    async def child(run: WorkflowRun) -> None:
        await pay.start(run, "grandchild")

    @payments.flows.workflow("parent")
    async def parent(run: WorkflowRun) -> None:
        await run.sleep(10)
        await pay.start(run, "child")
        await child.start(run, "between")
        await run.step(start_in_step)
        await run.call(bill, "ada")

    [node] = await cluster.start(1, payments.flows, desk)
    await parent.start(node.node, "order")
    await trio.sleep(5)
    back_up(cluster)
    await trio.sleep(10)
    before = sorted(payments.charges)
    await restore(cluster, node)
    await trio.sleep(60)
    assert [what for what, _ in before] == ["by a handler", "by a step", "child", "grandchild"]
    assert sorted(payments.charges[4:]) == before
    assert len(payments.ids) == 4


async def test_runs_that_keys_and_reminders_in_the_backup_start_keep_their_step_ids(cluster):
    payments = Payments()
    shop = Service("shop")
    carts = shop.own_keys(int, durable=True)
    payments.flows.started_by(carts)

    @shop.on("order", once=True, cancellable=True)
    async def order(request: Request) -> None:
        await payments.pay.start(carts.of(request), f"order of {request.key}", {"tea", "milk"})
        await carts.of(request).remind("fee", after=1)

    @carts.on_reminder("fee", once=False)
    async def fee(request: Request, reminder: Reminder) -> None:
        await payments.pay.start(request.node, f"fee of {request.key}")

    [node] = await cluster.start(1, payments.flows, shop, paused=True)
    for customer in "ada", "bob":
        await node.node.call(order, customer)
    back_up(cluster)
    await node.node.set_for_all("reminders", "running")
    await trio.sleep(10)
    before = sorted(payments.charges)
    await restore(cluster, node)
    await node.node.set_for_all("reminders", "running")
    await trio.sleep(60)
    assert sorted(payments.charges[4:]) == before
    assert len(payments.ids) == 4


async def test_a_deleted_run_pays_again_only_if_another_name_starts_it(cluster):
    payments = Payments()
    [node] = await cluster.start(1, payments.flows)
    for name in "May", "June":
        await payments.pay_if_approved.start(node.node.repeated_as(name), "rent")
        await payments.approve_and_delete(node.node)
        await payments.pay_if_approved.start(node.node.repeated_as(name), "rent")
        with pytest.raises(NoSuchRun):
            await payments.flows.status(node.node, "rent")
    assert len(payments.ids) == 2


async def test_a_child_that_its_parent_starts_again_after_its_deletion_pays_again(cluster):
    payments = Payments()

    async def approve_and_delete(step: Step) -> None:
        await payments.approve_and_delete(step.node)

    @payments.flows.workflow("lease")
    async def lease(run: WorkflowRun) -> None:
        for _ in range(2):
            await run.sleep(10)
            await payments.pay_if_approved.start(run, "rent")
            await run.step(approve_and_delete)

    [node] = await cluster.start(1, payments.flows)
    await lease.start(node.node, "flat")
    back_up(cluster)
    await lease.result(node.node, "flat")
    await restore(cluster, node)
    await lease.result(node.node, "flat")
    assert payments.charges[2:] == payments.charges[:2]
    assert len(payments.ids) == 2


async def test_a_reminder_that_saves_its_progress_and_starts_an_equal_run_pays_again(cluster):
    payments = Payments()
    app = Service("tenants")
    months_paid = app.own_keys(int, durable=True)

    @app.on("move_in", once=True)
    async def move_in(request: Request) -> None:
        await months_paid.of(request).remind("pay", after=0)

    @months_paid.on_reminder("pay", once=False)
    async def pay_arrears(request: Request, reminder: Reminder) -> None:
        own = months_paid.of(request)
        await payments.pay_if_approved.start(request.node, "rent")
        await payments.approve_and_delete(request.node.repeated_as(f"month {own.state}"))
        own.state += 1
        await own.checkpoint()
        if own.state == 1:
            raise OSError("the mail server is down")

    [node] = await cluster.start(1, payments.flows, app)
    await node.node.call(move_in, "ada")
    await trio.sleep(200)
    assert len(payments.ids) == 2
