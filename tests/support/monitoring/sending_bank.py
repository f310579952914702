"""Wallets that pay by sent calls, which their receivers do not take."""

from collections.abc import AsyncIterator

import trio

from swimring import Request, Service


class Frozen(Exception):
    pass


class Bank:
    """``trouble`` is the error that a receiver raises, ``"hang"`` or None. ``MARK`` stands for users' data."""

    def __init__(self, **options):
        self.trouble = Frozen
        self.app = app = Service("bank", errors=[Frozen])
        wallets = app.own_keys(int, sends=True, **options)

        @app.on("pay", once=True)
        async def pay(request: Request, to: str, coins: int, times: int = 1, purpose: str = "MARK rent") -> None:
            for _ in range(times):
                await wallets.of(request).send(credit, to, coins, purpose=purpose)

        @app.internal
        @app.on("credit", once=True)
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
            await trio.sleep_forever()

        self.pay, self.queue = pay, queue


bank = Bank(durable=True)
app = bank.app
