"""Transfers that stall between their debit and their credit, until the file ``$GATE`` exists.

With ``$SEATS``, a payment has a set. With ``$NOTE``, it has a further field with a default.
"""

import os
from dataclasses import dataclass

import trio

from swimring import Reminder, Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows

Seats = set[str] if "SEATS" in os.environ else list[str]
WAYS = ("step", "failing step", "handler", "reminder")


@dataclass
class Payment:
    cents: int
    seats: Seats
    if "NOTE" in os.environ:
        note: str = ""


wallets, shop, transfers = Service("wallets"), Service("shop"), Workflows("transfers")
balances, orders = wallets.own_keys(int, durable=True), shop.own_keys(int, durable=True)
app = [wallets, shop, transfers]


def payment(cents):
    return Payment(cents, Seats(f"seat {number}" for number in range(8)))


@wallets.on("add", once=True)
async def add(request: Request, payment: Payment) -> int:
    balances.of(request).state += payment.cents
    return balances.of(request).state


@wallets.on("balance", idempotent=True)
async def balance(request: Request) -> int:
    return balances.of(request).state


async def move(node, name, *, fails=False):
    await node.call(add, f"payer of {name}", payment(-100))
    print(f"debited {name}.", flush=True)  # noqa: T201 - the test waits for it
    if fails:  # so that the next attempts have notes
        raise ConnectionError("the bank does not answer")
    while not await trio.Path(os.environ["GATE"]).exists():  # noqa: ASYNC110 - a file has no event
        await trio.sleep(0.1)
    await node.call(add, f"payee of {name}", payment(100))


@shop.on("move", once=True, cancellable=True)
async def move_here(request: Request, payment: Payment) -> None:
    await move(request.node, request.key)


async def move_in_step(step: Step, way: str) -> None:
    if way == "handler":
        await step.node.call(move_here, step.run_id, payment(0))
    else:
        await move(step.node, step.run_id, fails=way == "failing step" and step.attempt == 1)


@transfers.workflow("transfer")
async def transfer(run: WorkflowRun, way: str) -> None:
    await run.step(move_in_step, way)


@shop.on("order", once=True)
async def order(request: Request) -> None:
    await orders.of(request).remind("move", after=0)


@orders.on_reminder("move", once=False)
async def move_later(request: Request, reminder: Reminder) -> None:
    await move(request.node, request.key)
