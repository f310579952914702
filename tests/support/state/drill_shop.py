"""The program of the restore drill. Its reminders, its job and its workflows all charge at a provider."""

import json
import os
from dataclasses import dataclass, field

import trio

from swimring import Reminder, Request, Service
from swimring.recipes import Run, Schedule, Step, WorkflowRun, Workflows


async def charge_at_provider(what: str, idempotency_key: str) -> None:
    async with await trio.open_tcp_stream("127.0.0.1", int(os.environ["PROVIDER_PORT"])) as provider:
        await provider.send_all(json.dumps([what, idempotency_key]).encode())
        await provider.send_eof()
        await provider.receive_some()


@dataclass
class Wallet:
    orders: int = 0
    unpaid: list[str] = field(default_factory=list)


app = Service(os.environ.get("WALLETS_NAME", "wallets"))
wallets = app.own_keys(Wallet, durable=True, find_by=["orders"])
history = wallets.records("history", str)


@app.on("order", once=True, cancellable=True)
async def order(request: Request, name: str, *, is_insured: bool = False) -> None:
    own = wallets.of(request)
    own.state.orders += 1
    own.state.unpaid.append(name)
    history.of(request).append(name)
    await own.remind("charge", after=2, id=name)
    if is_insured:
        await fee.start(own, f"insurance of {name}")


@wallets.on_reminder("charge", once=False)
async def charge(request: Request, reminder: Reminder) -> None:
    await charge_at_provider(reminder.id, reminder.call_id)
    wallets.of(request).state.unpaid.remove(reminder.id)


@app.on("show", idempotent=True)
async def show(request: Request) -> tuple[Wallet, list[str]]:
    return wallets.of(request).state, [record.value for record in await history.of(request).page(limit=1000)]


@app.on("count_found", idempotent=True)
async def count_found(request: Request, *, orders: int) -> int:
    return len((await request.node.find(wallets, {"orders": orders})).states)


purchases = Workflows("purchases")
shipped = purchases.signal("shipped", str)


async def charge_in_step(step: Step, what: str) -> None:
    await charge_at_provider(what, step.id)


fees = Workflows("fees")
fees.started_by(wallets)


@fees.workflow("fee")
async def fee(run: WorkflowRun) -> None:
    await run.step(charge_in_step, run.id)


@purchases.workflow("purchase")
async def purchase(run: WorkflowRun) -> None:
    await run.step(charge_in_step, f"deposit of {run.id}")
    await run.wait(shipped)
    await run.step(charge_in_step, f"rest of {run.id}")
    await fee.start(run, f"postage of {run.id}")


jobs = Schedule("jobs", durable=True)


@jobs.run("rent", every=2, missed="all")
async def rent(run: Run) -> None:
    await charge_at_provider(f"rent {round(run.due.timestamp() / 2)}", f"{run.name} {run.due}")


services = [app, purchases, fees, jobs]
