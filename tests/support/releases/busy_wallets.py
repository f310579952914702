"""Durable wallets that are paid by sent calls and by workflows, and a durable lock."""

from swimring import Request, Service
from swimring.recipes import Locks, WorkflowRun, Workflows

wallets, flows, locks = Service("wallets"), Workflows("flows"), Locks("locks", durable=True)
services = [wallets, flows, locks]
BALANCES = wallets.own_keys(int, durable=True, sends=True)


@wallets.on("add", once=True)
async def add(request: Request, cents: int) -> int:
    BALANCES.of(request).state += cents
    return BALANCES.of(request).state


@wallets.on("pay", once=True)
async def pay(request: Request, payee: str) -> int:
    own = BALANCES.of(request)
    own.state -= 1
    await own.send(add, payee, 1)
    return own.state


@wallets.on("balance", idempotent=True, shared=True)
async def balance(request: Request) -> int:
    return BALANCES.of(request).view


@flows.workflow("transfer")
async def transfer(run: WorkflowRun, payer: str, payee: str) -> tuple[int, int]:
    return await run.call(add, payer, -1), await run.call(add, payee, 1)
