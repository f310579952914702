"""The services of examples/shop after a bad deploy. Only nodes import this, since it adds to those services."""

import trio

from examples.shop.services import credit, debit, events, halls, orders, services, wallets
from swimring import Reminder, Request
from swimring.recipes import Step, WorkflowRun

__all__ = ["services"]


@wallets.on("redeem", once=True)
async def redeem(request: Request, voucher: str) -> None:
    raise RuntimeError(f"the table of vouchers lacks {voucher}")


@events.on("reprice", once=False)
async def reprice(request: Request) -> None:
    await trio.sleep(0.2)  # for a service of prices, while it holds the turn
    halls.of(request).state.cents += 1


@events.on("announce", once=True)
async def announce(request: Request, text: str) -> None:
    halls.of(request).state.seats[text] = "free"
    await halls.of(request).remind("doors", data=text, after=3600)


@halls.on_reminder("doors", once=False)
async def open_doors(request: Request, reminder: Reminder[str]) -> None:
    pass


async def look_up_rate(step: Step, currency: str) -> str:
    await trio.sleep(0.2)
    if step.attempt == 1:
        raise ConnectionError("the service of rates is busy")
    return currency


@orders.workflow("refund")
async def refund(run: WorkflowRun, customer: str, currency: str) -> None:
    await run.call(credit, customer, 100)
    await run.step(look_up_rate, currency)
    await run.call(debit, customer, 50)
    raise ArithmeticError(f"there is no rate for {currency}")
