"""Work that runs again counts its calls once. Where that may not be what the program means, the log says so."""

from contextlib import nullcontext

import pytest
import trio

from swimring import Reminder, Request, Service, retries_may_differ
from swimring.recipes import KeyValue, Locks, Run, Schedule, Step, WorkflowRun, Workflows
from swimring.rpc.deduplication.derived_ids import DerivedIds
from tests.support.state.between_keys import logged, start

# ------------------------------------------------------------------------------------------------------- jobs that move


async def totals_of_moved_job(cluster, work, *keys):
    """Run ``work(node, totals)`` as a job, and drain its node after 3.3 s."""
    jobs = Schedule("jobs", durable=True)
    totals = KeyValue("totals", int, durable=True)
    attempts = []

    @jobs.run("pay", every=10**7)
    async def pay(run: Run) -> None:
        attempts.append(run.attempt)
        await work(run.node, totals)

    node = await start(cluster, 2, jobs, totals)
    await trio.sleep(5)
    await jobs.start(node, "pay")
    await trio.sleep(3.3)
    await cluster.owner_of("pay", service="jobs").drain()
    await trio.sleep(15)
    assert attempts == [1, 2]
    return [await totals.get(cluster.running[0].node, key) for key in keys]


async def test_a_moved_job_that_begins_anew_pays_once_and_is_refused_without_names(cluster, caplog):
    async def work(node, totals):
        for row in range(20):
            await trio.sleep(0.5)
            await totals.add(node, f"account {row}", 100)
            await totals.add(node, "paid")

    assert await totals_of_moved_job(cluster, work, "account 0", "paid") == [100, 8]
    [line] = logged(caplog, "once.diverged")
    assert "repeated_as" in line
    assert "retries_may_differ" in line


async def test_a_moved_job_that_goes_on_counts_each_row_by_its_argument_or_name(cluster):
    rows = list(range(1, 21))

    async def work(node, totals):
        while rows:
            with retries_may_differ():
                await totals.add(node, "cents", rows[-1])
            await totals.add(node.repeated_as(f"row {rows[-1]}"), "rows")
            await trio.sleep(0.5)
            rows.pop()

    assert await totals_of_moved_job(cluster, work, "cents", "rows") == [210, 20]


# ------------------------------------------------------------------------------------------ calls that were taken back


class Orders:
    """Work that takes an item, and fails in its first attempt with ``error``. ``form`` says what else it calls."""

    def __init__(self, form, error=ConnectionError):
        self.form = form
        self.error = error
        self.stock = KeyValue("stock", int, durable=True)
        self.locks = Locks("locks", replicas=1)
        self.attempts = 0

    async def work(self, node):
        self.attempts += 1
        fails = self.attempts == 1 or (self.attempts == 2 and self.form == "twice")
        async with self.locks.hold(node, "dock") if self.form == "lock" else nullcontext():
            await self.stock.add(node, "tea", -100)
            if self.form == "twice" and self.attempts != 2:  # the second attempt fails before this call
                await self.stock.add(node, "tea", -100)
            if fails and self.form == "if":
                await self.stock.add(node, "tea", 1)
            try:
                if fails:
                    raise self.error
            except self.error:
                if self.form in ("except", "other key"):
                    await self.stock.add(node, "tea" if self.form == "except" else "failures", 1)
                raise
            finally:
                if self.form == "finally":
                    await self.stock.add(node, "tea", 1)

    async def run(self, cluster, place):
        """Do the work in ``place``, and return the stock afterwards."""
        app = Service("packers")
        packers = app.own_keys(int, durable=True)
        flows = Workflows("flows", errors=[Refused])

        @app.on("pack", once=True, cancellable=True)
        async def pack(request: Request) -> None:
            if place == "reminder":
                await packers.of(request).remind("pack", after=0)
            else:
                await self.work(request.node)

        @packers.on_reminder("pack", shared=True)
        async def pack_later(request: Request, reminder: Reminder) -> None:
            await self.work(request.node)

        async def ship(step: Step) -> None:
            await (self.work(step.node) if place == "step" else step.node.call(pack, "ada"))

        @flows.workflow("order")
        async def order(run: WorkflowRun) -> None:
            await (run.call(pack, "ada") if place == "handler of a run" else run.step(ship))

        node = await start(cluster, 1, app, flows, self.stock, self.locks)
        await order.start(node, "o1")
        await trio.sleep(20)
        return await self.stock.get(node, "tea")


class Refused(Exception):
    """A declared error, after which a step is not tried again."""


PLACES = ["step", "reminder", "handler of a step", "handler of a run"]


@pytest.mark.parametrize(
    ("form", "place"),
    [*(("except", place) for place in PLACES), ("finally", "step"), ("if", "step"), ("if", "reminder")],
)
async def test_a_second_change_in_a_failed_attempt_is_logged_and_nothing_counts_twice(cluster, caplog, form, place):
    orders = Orders(form)
    assert (await orders.run(cluster, place), orders.attempts) == (-99, 2)
    assert "key 'tea' of stock" in logged(caplog, "once.undone")[0]


@pytest.mark.parametrize("form", ["twice", "other key", "lock"])
async def test_a_step_that_undoes_nothing_is_not_logged(cluster, caplog, form):
    orders = Orders(form)
    await orders.run(cluster, "step")
    assert orders.attempts > 1
    assert not logged(caplog, "once.undone")


@pytest.mark.parametrize(("place", "error"), [("step", Refused), ("handler of a run", ValueError)])
async def test_an_undo_before_a_final_error_is_not_logged(cluster, caplog, place, error):
    orders = Orders("except", error)
    assert (await orders.run(cluster, place), orders.attempts) == (-99, 1)
    assert not logged(caplog, "once.undone")


# ------------------------------------------------------------------------------------------ reminders that are set anew

READS = {
    "reminder": lambda _own, reminder: reminder.call_id,
    "own": lambda own, _reminder: own.call_id,
    "nothing": lambda _own, reminder: reminder.name,
}


@pytest.mark.parametrize(
    ("option", "reads", "pause", "warns"),
    [
        pytest.param("once", "reminder", 0.1, True, id="behind the failing attempt"),
        pytest.param("shared", "reminder", 0.1, True, id="beside the failing attempt"),
        pytest.param("once", "own", 0.8, True, id="after the key was closed"),
        pytest.param("once", "nothing", 0.8, False, id="the id was not read"),
        pytest.param("shared", "reminder", 1.35, False, id="beside the attempt that succeeds"),
        pytest.param("once", "reminder", 5, False, id="after the success"),
    ],
)
async def test_a_new_id_after_a_failed_attempt_is_logged(cluster, caplog, option, reads, pause, warns):
    app = Service("accounts")
    accounts = app.own_keys(int, durable=True, idle=0.1)
    charges = []

    @app.on("buy", once=True)
    async def buy(request: Request) -> None:
        await accounts.of(request).remind("bill", after=0)

    @accounts.on_reminder("bill", **{option: True})
    async def bill(request: Request, reminder: Reminder) -> None:
        charges.append(READS[reads](accounts.of(request), reminder))
        await trio.sleep(0.2)
        if len(charges) == 1:
            raise ConnectionError("the reply was lost")

    node = await start(cluster, 1, app)
    await node.call(buy, "ada")
    await trio.sleep(pause)
    await node.call(buy, "ada")
    await trio.sleep(3)
    assert (charges[0] != charges[1]) == warns
    assert ["'bill' of key 'ada'" in line for line in logged(caplog, "once.changed")] == [True] * warns


# --------------------------------------------------------------------------------------------------------- planted bugs


async def test_planted_fresh_ids_in_all_attempts_are_caught(cluster, caplog, monkeypatch):
    monkeypatch.setattr(DerivedIds, "fits", lambda *_: False)
    with pytest.raises(AssertionError, match="-199"):
        await test_a_second_change_in_a_failed_attempt_is_logged_and_nothing_counts_twice(
            cluster, caplog, "except", "step"
        )
