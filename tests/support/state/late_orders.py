"""Orders whose reminders call wallets and then wait for a bank."""

from __future__ import annotations

from collections import Counter

import trio

from swimring import Reminder, Request, Service
from swimring.testing import open_sim_cluster, run_simulation


class Poor(Exception):
    """The wallet has too little money."""


class Shop:
    """The reminder of an order runs `work`, which a test sets."""

    def __init__(self, *, durable: bool = True, durable_orders: bool = True, **options) -> None:
        wallets = self.wallets = Service("wallets", errors=[Poor])
        orders = self.orders = Service("orders")
        spent = self.spent = wallets.own_keys(int, durable=durable, replicas=0 if durable else 2, **options)
        self.progress = orders.own_keys(int, durable=durable_orders, replicas=0 if durable_orders else 2)
        self.work = None
        self.is_poor = False
        self.runs = Counter()
        self.finished = Counter()

        @wallets.on("debit", once=True)
        async def debit(request: Request, cents: int, pad: int = 0) -> tuple[int, str]:
            self.runs[cents] += 1
            if self.is_poor and cents > 0:
                raise Poor(cents)
            spent.of(request).state += cents
            return spent.of(request).state, "x" * pad

        @wallets.on("has_spent", once=True)
        async def has_spent(request: Request) -> bool:
            return spent.of(request).state > 0

        @wallets.on("total", idempotent=True)
        async def total(request: Request) -> int:
            return spent.of(request).view

        @wallets.on("close")
        async def close(request: Request) -> None:
            await spent.of(request).delete()

        @orders.on("place", once=True, cancellable=True)
        async def place(request: Request) -> None:
            await self.progress.of(request).remind("pay", after=0)

        @self.progress.on_reminder("pay", once=False)
        async def pay(request: Request, reminder: Reminder) -> None:
            await self.work(request, reminder)
            self.finished[request.key] += 1

        self.debit, self.has_spent, self.total, self.close, self.place = debit, has_spent, total, close, place

    async def forget(self, node, key: str = "ada") -> None:
        """Let a wallet forget its answers. A key that was just opened takes them for new, so this writes twice."""
        await node.call(self.debit, key, 0)
        await trio.sleep(61)
        await node.call(self.debit, key, 0)


async def resume_from_own_state(*, saves: bool) -> int:
    """Return how many of ten equal calls count, if the reminder fails after five and goes on minutes later."""
    shop = Shop(durable_orders=saves)

    async def work(request, _reminder):
        own = shop.progress.of(request)
        while own.state < 10:
            if own.state == 5 and trio.current_time() < began + 200:
                raise ConnectionError
            await request.node.call(shop.debit, "ada", 1)
            own.state += 1
            if saves:
                await own.checkpoint()

    shop.work = work
    async with open_sim_cluster() as cluster:
        (one,) = await cluster.start(1, shop.wallets, shop.orders)
        began = trio.current_time()
        await one.node.call(shop.place, "o1")
        await shop.forget(one.node)
        await trio.sleep(220)
        return await one.node.call(shop.total, "ada")


async def poll(*, durable: bool) -> int:
    """Return how often a reminder ends that asks a wallet until another caller has used it."""
    shop = Shop(durable=durable)

    async def work(request, _reminder):
        if not await request.node.call(shop.has_spent, "ada"):
            raise ConnectionError

    shop.work = work
    async with open_sim_cluster() as cluster:
        (one,) = await cluster.start(1, shop.wallets, shop.orders)
        await one.node.call(shop.place, "o1")
        await trio.sleep(70)
        await one.node.call(shop.debit, "ada", 1)
        await trio.sleep(70)
        return shop.finished["o1"]


def outcomes(seed: int = 0) -> dict[str, int]:
    return {
        "resumed with checkpoints": run_simulation(lambda: resume_from_own_state(saves=True), seed=seed),
        "resumed without": run_simulation(lambda: resume_from_own_state(saves=False), seed=seed),
        "polled a durable key": run_simulation(lambda: poll(durable=True), seed=seed),
        "polled a key in memory": run_simulation(lambda: poll(durable=False), seed=seed),
    }
