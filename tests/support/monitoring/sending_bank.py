"""Wallets that pay by sent calls, which their receivers do not take."""

import gc
from collections.abc import AsyncIterator

import trio
from trio_util import AsyncValue

from swimring import Request, Service
from swimring.observe import Timeline


class Frozen(Exception):
    pass


class Bank:
    """``trouble`` is the error that a receiver raises, ``"hang"`` or None. ``MARK`` stands for users' data."""

    def __init__(self, **options):
        self.trouble = Frozen
        self.app = app = Service("bank", errors=[Frozen])
        wallets = app.own_keys(int, sends=True, **options)
        queued = AsyncValue(0)

        @app.on("pay", once=True)
        async def pay(request: Request, to: str, coins: int, times: int = 1, purpose: str = "MARK rent") -> None:
            for _ in range(times):
                await wallets.of(request).send(credit, to, coins, purpose=purpose)

        @app.internal
        @app.on("credit", once=True, cancellable=True)
        async def credit(request: Request, coins: int, purpose: str) -> None:
            if self.trouble == "hang":
                await trio.sleep_forever()
            if self.trouble is not None:
                raise self.trouble("MARK account")
            wallets.of(request).state += coins

        @app.on("statement")
        async def statement(request: Request) -> AsyncIterator[int]:
            yield wallets.of(request).state

        @app.on("queue")
        async def queue(request: Request) -> None:
            queued.value += 1
            await trio.sleep_forever()

        @app.on("audit")
        async def audit(request: Request, tasks: int) -> None:
            async with trio.open_nursery() as nursery:
                for _ in range(tasks):
                    nursery.start_soon(trio.sleep_forever)
                queued.value += 1

        @app.on("fill_timeline")
        async def fill_timeline(request: Request, until: int) -> None:
            gc.unfreeze()
            (timeline,) = (found for found in gc.get_objects() if type(found) is Timeline)  # that of the admin port
            while timeline.last < until:
                timeline.put("ring", "bank", "an event")

        @app.on("wait_queued")
        async def wait_queued(request: Request, count: int) -> None:
            await queued.wait_value(count)

        self.pay, self.queue, self.wait_queued = pay, queue, wait_queued
        self.audit, self.fill_timeline = audit, fill_timeline


bank = Bank(durable=True)
app = bank.app
