"""A service of durable counters, with a handler for each thing that a key can do."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from dataclasses import dataclass

import trio

from swimring import Reminder, Request, Service
from swimring.testing import also_on_kill


@dataclass
class Run:
    """One attempt of a reminder."""

    key: str
    attempt: int
    began: float
    left: float = math.inf
    has_ended: bool = False


async def add(request: Request) -> int:
    request.own.state += 1
    return request.own.state


async def add_with_checkpoint(request: Request) -> None:
    request.own.state += 1
    await request.own.checkpoint()


async def add_without_checkpoint(request: Request) -> None:
    request.own.state += 1


async def add_and_hang(request: Request) -> None:
    request.own.state += 1
    await trio.sleep_forever()


async def read(request: Request) -> int:
    return request.own.state


async def delete(request: Request) -> None:
    await request.own.delete()


async def watch(request: Request) -> AsyncIterator[int | None]:
    async for state in request.own.changes():
        yield state


async def remind(request: Request, after: float) -> None:
    await request.own.remind("job", after=after)


class DurableCounters:
    """``job`` is the duration of a reminder. With ``keys``, all other keys are in memory."""

    def __init__(self, *, job=0.0, reminders=True, durable=True, runs=None, **options):
        self.service = app = Service("counter")
        self.runs = [] if runs is None else runs
        counters = app.own_keys(int, durable=durable, **options)
        if "keys" in options:
            app.own_keys(int, replicas=0)

        self.add = app.on("add", once=True, pure=True)(add)
        self.add_with_checkpoint = app.on("add_with_checkpoint", once=False)(add_with_checkpoint)
        self.add_without_checkpoint = app.on("add_without_checkpoint", once=False)(add_without_checkpoint)
        self.add_and_hang = app.on("add_and_hang", once=False)(add_and_hang)
        self.read = app.on("read", idempotent=True)(read)
        self.peek = app.on("peek", idempotent=True, confirmed=False)(read)
        self.delete = app.on("delete", once=True, cancellable=True)(delete)
        self.watch = app.on("watch", idempotent=True)(watch)
        self.remind = app.on("remind", once=True, cancellable=True)(remind)

        async def run_job(request: Request, reminder: Reminder) -> None:
            run = Run(request.key, reminder.attempt, trio.current_time())
            self.runs.append(run)
            with also_on_kill(lambda: setattr(run, "left", trio.current_time())):
                await trio.sleep(job)
                run.has_ended = True

        if reminders:
            counters.on_reminder("job", once=False)(run_job)
