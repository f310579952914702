"""Durable keys that call each other, and are closed before their reminders are due. Release 0.5 runs them too."""

import logging

import trio

from swimring import Reminder, Request, Service

app = Service("keys")
keys = app.own_keys(int, durable=True, idle=0.1)


@app.on("pass_on")
async def pass_on(request: Request, to: list[str]) -> None:
    if to:
        await trio.sleep(2)  # until the opposite call has its first key
        await request.node.call(pass_on, to[0], to[1:])


@app.on("send")
async def send(request: Request, to: str) -> None:
    await keys.of(request).remind("deliver", data=to, after=0)


@keys.on_reminder("deliver")
async def deliver(request: Request, reminder: Reminder[str]) -> None:
    if reminder.attempt == 1:
        await trio.sleep(2)  # until the opposite reminder has its key
    await request.node.call(add, reminder.data, 1)
    logging.getLogger(__name__).warning("has delivered to %s.", reminder.data)


@app.on("add", once=True)
async def add(request: Request, count: int) -> int:
    keys.of(request).state += count
    return keys.of(request).state


@app.on("plan")
async def plan(request: Request, after: float) -> None:
    await keys.of(request).remind("ring", after=after)


@keys.on_reminder("ring")
async def ring(request: Request, reminder: Reminder) -> None:
    logging.getLogger(__name__).warning("has rung")  # a call that asked would open the key
