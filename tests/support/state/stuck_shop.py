"""A program whose call hangs, and whose reminder ends its process while a file exists."""

import os
from collections import defaultdict

import trio

from swimring import Reminder, Request, Service

app = Service("inventory")
sent = app.own_keys(int, durable=True, budget=0.1)
hanging = defaultdict(trio.Event)


@app.on("hang")
async def hang(request: Request) -> None:
    hanging[request.key].set()
    await trio.sleep_forever()


@app.on("wait_hanging", shared=True)
async def wait_hanging(request: Request) -> None:
    await hanging[request.key].wait()


@app.on("order")
async def order(request: Request, deadly_while: str, name: str = "7", after: float = 0) -> None:
    await sent.of(request).remind("mail", id=name, data=deadly_while, after=after)


@app.on("wait_sent", idempotent=True)
async def wait_sent(request: Request) -> int:
    changes = sent.of(request).changes()
    while not (count := await anext(changes)):
        pass
    return count


@sent.on_reminder("mail", once=False)
async def mail(request: Request, reminder: Reminder[str]) -> None:
    if await trio.Path(reminder.data).exists():
        os._exit(1)
    sent.of(request).state += 1
