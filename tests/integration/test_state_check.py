"""``swimring state check`` on what a real node has stored: in the running cluster, and in its export."""

import json
import re
from dataclasses import dataclass, make_dataclass

import pytest
from anyio.from_thread import start_blocking_portal

from swimring import Request, Service, open_node
from swimring.recipes import RunFailed, Step, WorkflowRun, Workflows
from tests.support.system.command_runner import run

__all__ = ["run"]

pytestmark = pytest.mark.slow


def make_program(amount, *, has_notes=True):
    """Return services whose class `Price` has a field of the type ``amount``, and a function that fills them."""
    Price = make_dataclass("Price", [("amount", amount), ("text", str, "")])  # noqa: N806 - it is a class

    @dataclass
    class TooHigh(Exception):
        price: Price

    shop, notes, plain = Service("shop"), Service("notes"), Service("plain")
    orders, absent = Workflows("orders", errors=[TooHigh]), Workflows("absent")
    carts = shop.own_keys(int, durable=True)
    absent.started_by(carts)
    offered = orders.signal("offered", Price)
    texts = notes.own_keys(str, replicas=0) if has_notes else None

    @notes.on("write", once=True)
    async def write(request: Request) -> None:
        texts.of(request).state = "a"

    @absent.workflow("ship")
    async def ship(run: WorkflowRun, price: Price) -> None: ...

    @shop.on("buy", once=True, cancellable=True)
    async def buy(request: Request) -> None:
        await ship.start(carts.of(request), "r", Price(1))

    @shop.on("quote", once=True)
    async def quote(request: Request) -> Price:
        carts.of(request).state += 1
        return Price(1, "a" * 40_000)  # two of them do not fit into the row, so the first becomes a receipt

    async def estimate(step: Step) -> Price:
        return Price(1)

    @orders.workflow("crash")
    async def crash(run: WorkflowRun) -> None:
        await run.step(estimate)
        raise RuntimeError

    @orders.workflow("refuse")
    async def refuse(run: WorkflowRun) -> None:
        raise TooHigh(Price(1))

    @orders.workflow("bargain")
    async def bargain(run: WorkflowRun) -> Price:
        await run.call(quote, "quoted")
        await run.call(quote, "quoted")
        return Price(1)

    @orders.workflow("doze")
    async def doze(run: WorkflowRun) -> None:
        await run.sleep(86_400)

    async def fill(node):
        await node.call(write, "note")
        await node.call(buy, "bought")
        for workflow in crash, refuse, bargain, doze:
            await workflow.start(node, workflow.name)
        await offered.send(node, "doze", Price(1))
        await bargain.result(node, "bargain")
        for workflow, error in (crash, RunFailed), (refuse, TooHigh):
            with pytest.raises(error):
                await workflow.result(node, workflow.name)

    return [shop, notes, plain, orders], fill


unchanged, fill = make_program(int)
changed, _ = make_program(list[int], has_notes=False)


def test_each_kind_of_stored_value_is_tried_in_a_cluster_and_in_its_export(run, tmp_path):
    opening = open_node(*unchanged, listen="127.0.0.1:0", storage=tmp_path / "states.sqlite")
    with start_blocking_portal("trio") as portal, portal.wrap_async_context_manager(opening) as node:
        portal.call(fill, node)  # no node offers `absent`, so its run stays in the reminder
        cluster, file = ["--join", str(node.me.address)], tmp_path / "all.jsonl"
        file.write_text(run("state", "export", "shop", "notes", "orders", *cluster)[1])
        for source in cluster, [str(file)]:
            assert run("state", "check", f"{__name__}:unchanged", *source)[:2] == (0, "checked 7 keys, problems: 0\n")
            status, out, _ = run("state", "check", f"{__name__}:changed", *source, "--json")
            places = [re.search(r"\w+, key \w+(, \w+)?", problem)[0] for problem in json.loads(out)["problems"]]
            assert status == 1
            assert sorted(places) == [
                "notes, key note",
                "orders, key bargain",
                "orders, key crash",
                "orders, key doze",
                "orders, key refuse",
                "shop, key bought, reminder",
                "shop, key quoted, receipt",
            ]
