"""Workflows for real processes. Each try of a step appends a line to the file ``tries`` in the working folder."""

import os
from decimal import Decimal
from pathlib import Path

import trio

from swimring import Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows


class Declined(Exception):
    pass


wallets, orders = Service("wallets"), Workflows("orders", errors=[Declined])
fragile = Workflows("fragile", errors=[Declined], tries=1)
noted = fragile.signal("noted", str)
balances = wallets.own_keys(int, durable=True)
services = [orders, wallets, fragile]


@wallets.on("add", once=True)
async def add(request: Request, cents: int) -> int:
    balances.of(request).state += cents
    return balances.of(request).state


async def work(step: Step, seconds: float | None) -> tuple[int, int]:
    """Without ``seconds`` the first try never ends, and the others end at once."""
    with Path("tries").open("a") as tries:  # noqa: ASYNC230 - one short line
        tries.write(f"{step.run_id} {step.attempt}\n")
    if seconds is None and step.attempt == 1:
        await trio.sleep_forever()
    await trio.sleep(seconds or 0)
    return step.attempt, os.getpid()


@orders.workflow("transfer")
async def transfer(run: WorkflowRun, seconds: float | None) -> tuple[int, int]:
    """Return the attempt of the step whose outcome is stored, and its process."""
    await run.call(add, "payer", -1)
    stored = await run.step(work, seconds)
    await run.call(add, "payee", 1)
    return stored


def read_tries(folder):
    """Return the run and the attempt of each try that has begun."""
    lines = (folder / "tries").read_text().splitlines() if (folder / "tries").exists() else []
    return [(run_id, int(attempt)) for run_id, attempt in map(str.split, lines)]


async def charge(step: Step) -> Decimal:
    raise ConnectionError("the bank is <b>down</b>")


@fragile.workflow("pay")
async def pay(run: WorkflowRun) -> Decimal:
    return await run.step(charge)
