"""A program that has a marker in each kind of users' data, and that can fail in each way that the dashboard names."""

from dataclasses import dataclass

import trio

from swimring import Reminder, Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows


class SoldOut(Exception):
    pass


@dataclass
class Cart:
    text: str = ""
    number: int = 2**53 + 1


shop = Service("shop", errors=[SoldOut])
carts = shop.own_keys(Cart, replicas=1, forget_after=120)
orders = Workflows("orders", errors=[SoldOut], keep=3600, tries=8)


@shop.on("put", once=True)
async def put(request: Request, text: str, reminder: str = "") -> str:
    carts.of(request).state.text = text
    if reminder:
        await carts.of(request).remind("mail", data=reminder, after=100)
    return "MARK-result"


@shop.on("status", once=True)
async def status(request: Request) -> None:
    carts.of(request).state.text = "a handler with the name of one of workflows"


@carts.on_reminder("mail", once=False)
async def mail(request: Request, reminder: Reminder[str]) -> None:
    pass


@shop.on("nap")
async def nap(request: Request, seconds: float, argument: str = "") -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep, seconds, name="MARK-task")


@shop.on("follow", shared=True)
async def follow(request: Request) -> None:
    await trio.sleep_forever()


@shop.on("fail")
async def fail(request: Request, kind: str = "fault") -> None:
    raise {"fault": RuntimeError, "unclear": ValueError, "declared": SoldOut}[kind]("MARK-error")


async def charge(step: Step, card: str) -> str:
    if card == "down":
        raise ConnectionError("MARK-try")
    return "MARK-receipt"


@orders.workflow("buy")
async def buy(run: WorkflowRun, card: str, after: float = 0, steps: int = 1) -> None:
    if card == "sold out":
        raise SoldOut
    for _ in range(steps):
        await run.step(charge, card)
    await run.sleep(after)
    raise RuntimeError("MARK-problem")
