"""Which functions are the same step after a deploy, and what else than a function can be a step."""

import functools
import importlib
import sys
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock  # noqa: TID251 - users patch their steps

import pytest
import trio

from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.recipes.workflows.operations import step_call
from swimring.recipes.workflows.operations.namesakes import is_other_step, origin_of

refunds = {}
"""By the id of each step that has begun, its receiver."""


class Bank:
    async def refund(self, step: Step, order: str) -> None:
        refunds[step.id] = type(self).__name__
        if order == "fails" and step.attempt < 6:
            raise ConnectionError


class Points(Bank):
    pass


bank = Bank()


async def refund(step: Step, order: str) -> None:
    await bank.refund(step, order)


@functools.wraps(bank.refund)
async def decorated(*args):
    await bank.refund(*args)


def program(*steps):
    orders = Workflows("orders")

    @orders.workflow("send_back")
    async def send_back(run: WorkflowRun, order: str) -> None:
        for step in steps:
            await run.step(step, order)
            await run.sleep(30)

    return orders, send_back


async def deploy(cluster, steps, order="o1", meanwhile=lambda: None):
    refunds.clear()
    orders, send_back = program(bank.refund)
    (old,) = await cluster.start(1, orders)
    await send_back.start(old.node, "r1", order)
    await trio.sleep(5)
    meanwhile()
    orders, _ = program(*steps)
    (new,) = await cluster.start(1, orders)
    await old.drain()
    await trio.sleep(120)
    return await orders.status(new.node, "r1")


@pytest.mark.parametrize("order", ["o1", "fails"], ids=["stored", "pending"])
async def test_a_namesake_before_a_step_makes_the_run_stuck(cluster, order):
    status = await deploy(cluster, [Points().refund, bank.refund], order)
    assert (status.status, [*refunds.values()]) == ("stuck", ["Bank"])
    assert "Points.refund instead of" in status.problem


@pytest.mark.parametrize("step", [Points().refund, refund, decorated], ids=["moved", "wrapped", "decorated"])
async def test_a_step_that_has_moved_or_got_a_wrapper_goes_on(cluster, step):
    status = await deploy(cluster, [step])
    assert (status.status, [*refunds.values()]) == ("done", ["Bank"])


async def test_a_journal_without_origins_goes_on(cluster, monkeypatch):
    monkeypatch.setattr(step_call, "origin_of", lambda _: "")
    status = await deploy(cluster, [bank.refund, Points().refund], meanwhile=monkeypatch.undo)
    assert (status.status, [*refunds.values()]) == ("done", ["Bank", "Points"])


@dataclass(slots=True)
class Shop:
    gateway: Bank

    def undo(self):
        return self.gateway.refund


shop = Shop(bank)
gateways = {"card": SimpleNamespace(client=bank)}
module = sys.modules[__name__]


@pytest.mark.parametrize(
    "workflow",
    [
        lambda: Bank().refund,
        lambda: module.bank.refund,
        lambda: [shop.undo() for _ in range(2)],
        lambda: gateways["card"].client.refund,
        lambda helper: helper(bank),
        lambda *, undo=bank.refund: undo,
    ],
)
def test_the_stored_step_is_found_through_classes_modules_helpers_and_containers(workflow):
    stored = origin_of(bank.refund)
    assert is_other_step(stored, Points().refund, workflow=workflow)
    assert not is_other_step(stored, refund, workflow=workflow)


@pytest.mark.parametrize(
    ("statement", "name"),
    [("from {0}.bank import refund", "refund"), ("import {0}.bank", "{0}.bank.refund")],
    ids=["name", "module"],
)
def test_the_stored_step_is_found_behind_a_lazy_import(statement, name, tmp_path, monkeypatch):
    package = tmp_path / tmp_path.name
    package.mkdir()
    (package / "bank.py").write_text("async def refund(step): ...")
    source = f"lazy import missing\nlazy {statement}\ndef workflow(): return missing, {name}"
    (package / "flows.py").write_text(source.format(package.name))
    monkeypatch.syspath_prepend(tmp_path)
    workflow = importlib.import_module(f"{package.name}.flows").workflow
    assert is_other_step(f"{package.name}.bank:refund", Points().refund, workflow=workflow)


@dataclass
class Money:
    cents: int


@dataclass
class Fee:
    cents: int

    async def __call__(self, step: Step, price: Money) -> Money:
        return Money(price.cents + self.cents)

    async def charge(self, step: Step, price: Money) -> Money:
        raise ConnectionError


async def charge(step: Step, price: Money) -> Money:
    raise ConnectionError


async def outcome_of(cluster, step, argument):
    orders = Workflows("orders")
    outcomes = []

    @orders.workflow("buy")
    async def buy(run: WorkflowRun) -> None:
        outcomes.append(await run.step(step, argument))

    (one,) = await cluster.start(1, orders)
    await buy.start(one.node, "r1")
    await trio.sleep(5)
    status = await orders.status(one.node, "r1")
    assert status.status == "done", status.problem
    return outcomes[-1]


async def test_a_callable_dataclass_is_a_step(cluster):
    assert await outcome_of(cluster, Fee(2), Money(5)) == Money(7)


@pytest.mark.parametrize("autospec", [None, True])
@pytest.mark.parametrize(("target", "owner"), [(module, module), (Fee, Fee(0))], ids=["function", "method"])
async def test_a_patched_step_keeps_its_types(cluster, target, owner, autospec):
    with mock.patch.object(target, "charge", autospec=autospec, return_value=Money(7)) as patched:
        assert await outcome_of(cluster, owner.charge, Money(5)) == Money(7)
    assert patched.call_count == 1


async def test_a_patched_step_without_a_return_value_returns_none(cluster):
    with mock.patch.object(module, "charge"):
        assert await outcome_of(cluster, charge, Money(5)) is None


async def test_a_mock_without_an_original_has_plain_values(cluster):
    assert await outcome_of(cluster, mock.AsyncMock(return_value="paid"), 5) == "paid"


async def in_scope():
    with trio.CancelScope():
        yield


async def in_nursery():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        yield


@pytest.mark.filterwarnings("ignore:Async generator.*garbage collected:ResourceWarning")
@pytest.mark.parametrize(("generator", "hides_it"), [(in_scope, False), (in_nursery, False), (in_nursery, True)])
async def test_a_step_that_leaves_a_scope_open_fails_its_try_and_harms_no_other(cluster, caplog, generator, hides_it):
    orders = Workflows("orders")
    abandoned, tries = [], []

    async def work(step: Step, name: str) -> int:
        tries.append(name)
        await trio.sleep(3 if name == "bystander" else 1)
        if name == "careless" and step.attempt == 1:
            abandoned.append(generator())
            if hides_it:
                with suppress(RuntimeError), trio.CancelScope():
                    await anext(abandoned[0])
            else:
                await anext(abandoned[0])
        return step.attempt

    @orders.workflow("one")
    async def one(run: WorkflowRun, name: str) -> int:
        return await run.step(work, name)

    (only,) = await cluster.start(1, orders)
    for names in (["first"], ["careless", "bystander"], ["later"]):
        for name in names:
            await one.start(only.node, name, name)
        for name in names:
            assert await one.result(only.node, name) == (2 if name == "careless" else 1)
    assert sorted(tries) == ["bystander", "careless", "careless", "first", "later"]
    assert "a cancel scope or a nursery was left open" in caplog.text
    abandoned.clear()
    await trio.sleep(1)


async def test_a_step_takes_one_task_and_sees_no_context_variable_of_an_earlier_one(cluster):
    orders = Workflows("orders")
    tenant = ContextVar("tenant", default="")
    started = []

    class Spawns(trio.abc.Instrument):
        def task_spawned(self, task):
            started.append(task.name)

    async def work(_step: Step, name: str) -> str:
        before = tenant.get()
        tenant.set(name)
        return before

    @orders.workflow("three")
    async def three(run: WorkflowRun) -> list[str]:
        return [await run.step(work, name) for name in "abc"]

    (only,) = await cluster.start(1, orders)
    trio.lowlevel.add_instrument(Spawns())
    await three.start(only.node, "r1")
    assert await three.result(only.node, "r1") == ["", "", ""]
    assert started.count("swimring supervisor of steps") == 1
    assert [name for name in started if "work" in name.split()] == ["swimring step work"] * 3
