"""A shop whose purchases are workflows, and a day of faults after which its books have to balance.

No handler knows an order, so each repetition that counts shows in a balance. A purchase can be cancelled, waits for a
child, and signals a ledger, which continues after each two signals, as does a ledger that callers signal.
"""

import random
from collections import Counter
from contextlib import AsyncExitStack, suppress

import trio

from swimring import CallError, NodeClosed, Request, Service
from swimring.recipes import NoSuchRun, RunCancelled, Step, WorkflowRun, Workflows
from swimring.testing import current_seed

PRICE, TAX, BUDGET = 1_000, 100, 6_000
CUSTOMERS = ("ada", "bob", "eve")
FAULTS = ("crash", "freeze", "drain", "pause", "partition", "loss", "clock", "storage", "failing storage", "weight")


class SeatTaken(Exception):
    pass


class TooPoor(Exception):
    pass


class Declined(Exception):
    pass


def make_wallets(**options):
    """Return a service with a balance for each key, and its handler that adds to it."""
    wallets = Service("wallets", errors=[TooPoor])
    balances = wallets.own_keys(int, **(options or {"durable": True}))

    @wallets.on("add", once=True)
    async def add(request: Request, cents: int) -> int:
        own = balances.of(request)
        if own.state + cents < 0:
            raise TooPoor
        own.state += cents
        return own.state

    return wallets, add


async def start(cluster, count, *services, **settings):
    nodes = await cluster.start(count, *services, **settings)
    await cluster.settled()
    return nodes


async def make_forget(node, add, keys):
    """Let wallets forget their answers. A key that is opened takes its answers for new, so it is written twice."""
    for pause in (70, 0):
        await node.call_many(add, keys, 0)
        await trio.sleep(pause)


async def wait_stuck(flows, node, run_id):
    """Return the problem of a run that becomes stuck."""
    with trio.fail_after(3_600):
        async with flows.watch(node, run_id) as statuses:
            async for status in statuses:
                if status.status != "running":
                    break
    assert status.status == "stuck", status
    return status.problem


class Shop:
    def __init__(self):
        self.wallets, self.add = make_wallets()
        self.events = Service("events", errors=[SeatTaken])
        self.orders = Workflows("orders", errors=[SeatTaken, TooPoor, Declined])
        self.books = Workflows("books")
        self.services = self.events, self.wallets, self.orders, self.books
        self.charges = {}
        """The order of each idempotency key that the bank has charged."""
        self.bank_is_down = False
        self.tries = []
        """The order and the attempt of each try of a charge."""
        self._declare_events()
        self._declare_books()
        self._declare_orders()

    def _declare_events(self):
        halls = self.events.own_keys(dict[str, str], durable=True)

        @self.events.on("claim", once=True)
        async def claim(request: Request, seat: str, customer: str) -> int:
            if seat in halls.of(request).state:
                raise SeatTaken(seat)
            halls.of(request).state[seat] = customer
            return PRICE

        @self.events.on("release", once=True)
        async def release(request: Request, seat: str) -> None:
            del halls.of(request).state[seat]

        @self.events.on("seats", idempotent=True)
        async def seats(request: Request) -> dict[str, str]:
            return halls.of(request).state

        self.claim, self.release, self.seats = claim, release, seats

    def _declare_books(self):
        add, self.noted = self.add, self.books.signal("noted", str)

        @self.books.workflow("settle")
        async def settle(run: WorkflowRun, price: int) -> int:
            await run.sleep(3 * await run.random())
            await run.call(add, "merchant", price - TAX)
            return TAX

        @self.books.workflow("ledger")
        async def ledger(run: WorkflowRun, seen: list[str], most: int) -> list[str]:
            with suppress(RunCancelled):
                for _ in range(2):
                    seen = [*seen, await run.wait(self.noted)]
                    await run.call(add, run.id, 1)
                if len(seen) < most:
                    await run.continue_as(ledger, seen, most)
            return seen

        self.settle, self.ledger = settle, ledger

    def _declare_orders(self):
        add = self.add

        async def charge(step: Step, card: str) -> int:
            self.tries.append((step.run_id, step.attempt))
            await trio.sleep(0.2)
            if card == "declined":
                raise Declined
            self.charges.setdefault(step.id, step.run_id)
            await step.node.call(add, "fees", 1)
            if self.bank_is_down:
                raise ConnectionError("the bank has charged the card, and does not answer")
            await trio.sleep(0.2)
            return step.attempt

        @self.orders.workflow("purchase")
        async def purchase(run: WorkflowRun, seat: str, card: str, customer: str) -> int:
            async with AsyncExitStack() as undo:
                price = await run.call(self.claim, "gig", seat, customer)
                undo.push_async_callback(run.call, self.release, "gig", seat)
                await run.call(add, customer, -price)
                undo.push_async_callback(run.call, add, customer, price)
                await run.sleep(0.3)
                stored_attempt = await run.step(charge, card)
                undo.pop_all()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.noted.send, run, "sales", run.id)
                await self.settle.start(run, run.id, price)
                await run.call(add, "tax", await self.settle.result(run, run.id))
            return stored_attempt

        self.purchase = purchase


class Buyers:
    """Start purchases through any node, and leave at any moment."""

    def __init__(self, cluster, shop):
        self.cluster, self.shop, self.rng = cluster, shop, random.Random(current_seed())
        self.acknowledged, self._count = set(), 0
        self.tips = {}
        """In the order of sending, whether each signal to the ledger of tips was acknowledged."""

    async def buy(self):
        self._count += 1
        order, card, rng = f"o{self._count}", "declined" if self._count % 5 == 0 else "good", self.rng
        is_regretted = self._count % 4 == 0
        with trio.move_on_after(rng.choice([0.002, 0.02, 0.3, 20])), suppress(CallError, NodeClosed):
            node = rng.choice(self.cluster.running).node
            await self.shop.purchase.start(node, order, f"s{rng.randrange(60)}", card, rng.choice(CUSTOMERS))
            self.acknowledged.add(order)
            for _ in range(2 * is_regretted):
                await trio.sleep(rng.uniform(0, 0.4))
                await self.shop.orders.cancel(node, order)
            with suppress(SeatTaken, TooPoor, Declined, RunCancelled):
                await self.shop.purchase.result(node, order)

    async def tip(self):
        """Send one signal after the other, in bursts, until the ledger has ended."""
        for number in range(12):
            await trio.sleep(self.rng.choice([0, 0, 5]))
            self.tips[tip := f"t{number}"] = False
            with trio.move_on_after(3), suppress(CallError, NodeClosed, NoSuchRun):
                await self.shop.noted.send(self.rng.choice(self.cluster.running).node, "tips", tip)
                self.tips[tip] = True

    async def let_clocks_jump(self):
        for _ in range(3):
            await trio.sleep(self.rng.uniform(0, 4))
            with self.cluster.clock_skew(
                self.rng.choice([-3_600, -40, 40, 3_600]), [self.rng.choice(self.cluster.nodes)]
            ):
                await trio.sleep(self.rng.uniform(0, 5))

    async def buy_under_random_faults(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: self.cluster.random_faults(20, kinds=FAULTS))
            nursery.start_soon(self.tip)
            nursery.start_soon(self.let_clocks_jump)
            for number in range(14):
                self.shop.bank_is_down = 6 <= number < 9
                nursery.start_soon(self.buy)
                await trio.sleep(self.rng.uniform(0, 2.8))
        await self.cluster.settled()

    async def buy_until_an_outage(self, nodes):
        """Crash all nodes amid calls. After ten minutes the wallets come back first, and forget their answers."""
        with self.cluster.slow_storage(0.005, 0.03, nodes):
            async with trio.open_nursery() as nursery:
                for _ in range(8):
                    nursery.start_soon(self.buy)
                    await trio.sleep(self.rng.uniform(0, 0.3))
                for one in self.cluster.running:
                    one.crash()
                nursery.cancel_scope.cancel()
        await trio.sleep(600)
        [early] = await self.cluster.start(1, self.shop.wallets)
        await make_forget(early.node, self.shop.add, [*CUSTOMERS, "merchant", "tax", "fees", "sales", "tips"])
        await early.drain()
        for one in nodes:
            await one.restart()
        await self.cluster.settled()


async def run_a_bad_day(cluster):
    """Return what is wrong with the books after random faults and an outage."""
    shop = Shop()
    buyers, nodes = Buyers(cluster, shop), await start(cluster, 3, *shop.services)
    await nodes[0].node.call_many(shop.add, CUSTOMERS, BUDGET)
    for name, most in ("sales", 99), ("tips", 8):
        await shop.ledger.start(nodes[0].node, name, [], most)
    await buyers.buy_under_random_faults()
    await buyers.buy_until_an_outage(nodes)
    node = nodes[0].node
    for _ in range(200):
        runs = {order: status async for order, status in shop.orders.runs(node)}
        sales = await shop.books.status(node, "sales")
        if all(status.status != "running" for status in runs.values()) and not sales.unread_signals:
            break
        await trio.sleep(3)
    done = sorted(order for order, status in runs.items() if status.status == "done")
    wrong = await _audit_orders(node, shop, runs, done, buyers) | await _audit_books(node, shop, done, buyers.tips)
    return {text: facts for text, facts in wrong.items() if facts}


async def _audit_books(node, shop, done, sent):
    seen = {}
    for name in "sales", "tips":
        await shop.books.cancel(node, name)
        with trio.fail_after(600):
            seen[name] = await shop.ledger.result(node, name)
    counted = {name: await node.call(shop.add, name, 0) for name in seen}
    runs = {run_id: status async for run_id, status in shop.books.runs(node)}
    acknowledged = [tip for tip in sent if sent[tip]]
    read = [tip for tip in seen["tips"] if sent[tip]]
    is_accounted = len(acknowledged) - len(read) <= runs["tips"].unread_signals <= len(sent) - len(seen["tips"])
    return {
        "signals of runs are doubled or lost": sorted(seen["sales"]) != done and (seen, done),
        "signals of callers are doubled": len(set(seen["tips"])) != len(seen["tips"]) and seen,
        "signals are reordered or skipped": read != acknowledged[: len(read)] and (read, acknowledged),
        "signals are neither read nor shown": not is_accounted and (seen, sent, runs["tips"]),
        "rounds of a ledger count wrongly": counted != {name: len(seen[name]) for name in seen} and (counted, seen),
        "children have not ended": [one for one in runs.items() if one[1].status != "done"],
    }


async def _audit_orders(node, shop, runs, done, buyers):
    sold = Counter((await node.call(shop.seats, "gig")).values())
    expected = {customer: BUDGET - PRICE * sold[customer] for customer in CUSTOMERS}
    expected |= {"merchant": (PRICE - TAX) * len(done), "tax": TAX * len(done), "fees": len(done)}
    balances = {key: result.value for key, result in (await node.call_many(shop.add, expected, 0)).items()}
    stored = {order: await shop.purchase.result(node, order) for order in done}
    regular = {"SeatTaken", "TooPoor", "Declined", "RunCancelled"}
    return {
        "nothing was sold": len(done) < 3,
        "runs have not ended": [one for one in runs.items() if one[0] not in done and one[1].error not in regular],
        "acknowledged runs are gone": buyers.acknowledged - runs.keys(),
        "charges and sales differ": sorted(shop.charges.values()) != done and (sorted(shop.charges.values()), done),
        "seats and sales differ": sold.total() != len(done) and (sold, done),
        "money is not conserved": balances != expected and (balances, expected),
        "a stored step ran again": [one for one in shop.tries if one[1] > stored.get(one[0], one[1])],
        "a try ran twice": [one for one, count in Counter(shop.tries).items() if count > 1],
    }
