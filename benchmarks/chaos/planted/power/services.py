"""Bugs of services on three nodes."""

# ruff: noqa: TID251, ASYNC110 - these are programs as users write them
import time
import uuid
from contextlib import nullcontext, suppress

import trio

from swimring import Reminder, Request, Service
from swimring.recipes import Run, Schedule, Step, WorkflowRun, Workflows

from .kit import BROKEN, Program, ask, bug, keep_asking, outside, serve


def calling(handler):
    """Return the action that sends its number to one of ten customers."""
    return lambda node, number: node.call(handler, f"c{number % 10}", number)


@bug
async def charge_before_commit(cluster, *, mended):
    """A handler with once=True charges a card under a new idempotency key in each attempt."""
    app = Service("pay")
    accounts = app.own_keys(int, durable=True)
    charges = {}

    @app.on("pay", once=True, cancellable=True)
    async def pay(request: Request, order: int) -> None:
        await outside(charges.setdefault, order if mended else uuid.uuid4(), order)
        accounts.of(request).state += 1

    async def check(node, done):
        assert all([*charges.values()].count(order) == 1 for order in done)

    await cluster.start(3, app)
    return Program(calling(pay), check)


@bug
async def missing_once(cluster, *, mended):
    """A handler that appends is declared idempotent."""
    app = Service("cart")
    carts = app.own_keys(list[int], durable=True)

    @app.on("add", once=mended, idempotent=not mended)
    async def add(request: Request, item: int) -> None:
        carts.of(request).state.append(item)

    @app.on("items", idempotent=True)
    async def items(request: Request) -> list[int]:
        return carts.of(request).state

    async def check(node, done):
        found = [item for key in range(10) for item in await node.call(items, f"c{key}")]
        assert all(found.count(item) == 1 for item in done)

    await cluster.start(3, app)
    return Program(calling(add), check)


@bug
async def crash_between_calls(cluster, *, mended):
    """A transfer is two calls of a plain handler, and nothing finishes it."""
    app = Service("bank")
    front = Service("front")
    accounts = app.own_keys(int, durable=True)

    @app.on("add", once=True)
    async def add(request: Request, cents: int, then: str = "") -> int:
        own = accounts.of(request)
        own.state += cents
        if then:
            await own.remind("credit", data=then, after=0)
        return own.state

    @accounts.on_reminder("credit", once=False)
    async def credit(request: Request, reminder: Reminder[str]) -> None:
        await request.node.within(5).call(add, reminder.data, 1)

    @front.on("transfer")
    async def transfer(request: Request, source: str, target: str) -> None:
        if mended:
            await request.node.call(add, source, -1, target)
        else:
            await request.node.call(add, source, -1)
            await request.node.call(add, target, 1)

    async def act(node, number):
        await node.call(transfer, f"t{number}", f"c{number % 5}", f"c{5 + number % 4}")

    async def check(node, done):
        assert sum([await node.call(add, f"c{key}", 0) for key in range(9)]) == 0

    await cluster.start(3, app, front)
    return Program(act, check, catches_up_in=45)


@bug
async def no_outbox(cluster, *, mended):
    """A handler commits and then publishes. Its repetition finds the order stored, and publishes nothing."""
    app = Service("orders")
    orders = app.own_keys(list[int], durable=True)
    published = set()

    @app.on("place", idempotent=True)
    async def place(request: Request, order: int) -> None:
        own = orders.of(request)
        if order not in own.state:
            own.state.append(order)
            if mended:
                await own.remind("publish", data=order, after=0)
            else:
                await own.checkpoint()
                await outside(published.add, order)

    @orders.on_reminder("publish", once=False)
    async def publish(request: Request, reminder: Reminder[int]) -> None:
        await outside(published.add, reminder.data)

    async def check(node, done):
        assert published >= done.keys()

    await cluster.start(3, app)
    return Program(calling(place), check, catches_up_in=45)


@bug
async def lost_reply(cluster, *, mended):
    """A payment whose reply is lost is reported as declined."""
    app = Service("pay")
    accounts = app.own_keys(int, durable=True)
    charges = set()

    async def bank(order):
        await trio.sleep(0.01)
        charges.add(order)

    @app.on("pay", once=True, cancellable=True)
    async def pay(request: Request, order: int) -> str:
        try:
            await ask("bank", order)
        except BROKEN:
            return "unknown" if mended else "declined"
        accounts.of(request).state += 1
        return "paid"

    async def check(node, done):
        assert "declined" not in map(done.get, charges)

    await cluster.run("bank", serve, bank)
    await cluster.start(3, app)
    return Program(calling(pay), check)


@bug
async def time_in_retry(cluster, *, mended):
    """An outbox puts the current time into its message, so the receiver does not recognise a repetition."""
    app = Service("points")
    lists = app.own_keys(list[int], durable=True)

    @app.on("buy", once=True)
    async def buy(request: Request, order: int) -> None:
        await lists.of(request).remind("reward", data=(order, time.time()), after=0)

    @lists.on_reminder("reward", once=False)
    async def reward(request: Request, reminder: Reminder[tuple[int, float]]) -> None:
        order, at = reminder.data
        await request.node.within(5).call(book, f"ledger{order % 5}", order, at if mended else time.time())

    @app.on("book", once=True)
    async def book(request: Request, order: int, at: float) -> None:
        lists.of(request).state.append(order)

    @app.on("read", idempotent=True)
    async def read(request: Request) -> list[int]:
        return lists.of(request).state

    async def check(node, done):
        booked = [order for key in range(5) for order in await node.call(read, f"ledger{key}")]
        assert all(booked.count(order) == 1 for order in done)

    await cluster.start(3, app)
    return Program(calling(buy), check, catches_up_in=45)


@bug
async def lease_without_fence(cluster, *, mended):
    """A file is changed under a lease of 5 s, and its store accepts the write of an earlier holder."""
    app = Service("files")
    leases = {}
    files = {}

    def acquire(name):
        fence, until = leases.get(name, (0, 0))
        if until > trio.current_time():
            return None
        leases[name] = fence + 1, trio.current_time() + 5
        return fence + 1

    def put_and_release(name, content, fence):
        if leases[name][0] == fence:
            leases[name] = fence, 0
        elif mended:
            raise ValueError("an old fence")
        files[name] = content

    @app.on("append", idempotent=True)
    async def append(request: Request, name: str, item: int) -> None:
        while not (fence := await outside(acquire, name)):
            await trio.sleep(0.5)
        content = await outside(files.get, name, ())
        await outside(put_and_release, name, (*content, item), fence)

    async def act(node, number):
        await node.call(append, f"r{number}", f"f{number % 10}", number)

    async def check(node, done):
        assert all(item in files[f"f{item % 10}"] for item in done)

    await cluster.start(3, app)
    return Program(act, check, plain_calls=(0, 10))


@bug
async def stale_cache(cluster, *, mended):
    """A node caches the last invoice number of a key, and trusts it after the key was on another node."""
    app = Service("numbers")
    last = app.own_keys(int, durable=True)

    @app.resource
    def cache(node):
        return nullcontext({})

    @app.on("draw", once=True)
    async def draw(request: Request) -> int:
        own = last.of(request)
        known = {} if mended else cache.of(request)
        own.state = known[request.key] = known.get(request.key, own.state) + 1
        return own.state

    async def act(node, number):
        return number % 10, await node.call(draw, f"c{number % 10}")

    async def check(node, done):
        assert len(set(done.values())) == len(done)

    await cluster.start(3, app)
    return Program(act, check, plain_calls=(0, 10, 20))


@bug
async def offset_before_work(cluster, *, mended):
    """A consumer commits its offset before it has delivered the batch."""
    app = Service("log")
    logs = app.own_keys(list[int], durable=True)
    jobs = Schedule("jobs", durable=True)
    exported = set()

    @app.on("add", once=True)
    async def add(request: Request, item: int) -> None:
        logs.of(request).state.append(item)

    @app.on("poll", idempotent=True)
    async def poll(request: Request) -> list[int]:
        return logs.of(request).state

    @app.on("commit", idempotent=True)
    async def commit(request: Request, items: list[int]) -> None:
        own = logs.of(request)
        own.state = [item for item in own.state if item not in items]

    @jobs.run("export", every=5)
    async def export(run: Run) -> None:
        if batch := await run.node.call(poll, "log"):
            if mended:
                await outside(exported.update, batch)
            await run.node.call(commit, "log", batch)
            if not mended:
                await outside(exported.update, batch)

    async def check(node, done):
        assert exported >= done.keys()

    await cluster.start(3, app, jobs)
    return Program(lambda node, number: node.call(add, "log", number), check, catches_up_in=45, plain_sleep=6)


@bug
async def refund_twice(cluster, *, mended):
    """The compensation of a saga, which one order in ten needs, has no idempotency key."""
    orders = Workflows("orders")
    charges = {}
    refunds = {}

    def can_ship(order):
        return order % 10 != 1

    async def charge(step: Step, order: int) -> bool:
        await outside(charges.setdefault, step.id, order)
        return can_ship(order)

    async def refund(step: Step, order: int) -> None:
        await outside(refunds.setdefault, step.id if mended else uuid.uuid4(), order)

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun, order: int) -> None:
        if not await run.step(charge, order):
            await run.step(refund, order)

    async def check(node, done):
        assert sorted(refunds.values()) == sorted(order for order in charges.values() if not can_ship(order))

    await cluster.start(3, orders)
    return Program(lambda node, number: purchase.start(node, f"o{number}", number), check, catches_up_in=45)


@bug
async def cancel_overtakes(cluster, *, mended):
    """After a time-out, the cancellation of a reservation arrives before that reservation."""
    app = Service("trips")
    rooms = {}

    async def hotel(what, order):
        if what == "reserve":
            rooms.setdefault(order, "held")
        elif order in rooms or mended:
            rooms[order] = "cancelled"
        return rooms.get(order)

    @app.on("book")
    async def book(request: Request, order: int) -> str:
        with suppress(*BROKEN):
            return await ask("hotel", "reserve", order)
        await keep_asking("hotel", "cancel", order)
        return "cancelled"

    async def check(node, done):
        assert all(rooms.get(order, "cancelled") == answer for order, answer in done.items())

    await cluster.run("hotel", serve, hotel)
    await cluster.start(3, app)
    return Program(calling(book), check, catches_up_in=5)


@bug
async def crash_in_recovery(cluster, *, mended):
    """The recovery of a payout clears its intent before it has asked the bank. This needs two faults."""
    app = Service("payouts")
    books = app.own_keys(dict[int, str], durable=True)
    payouts = []
    fences = {}

    def send(order, fence):
        if fences.get(order, 0) <= fence:
            payouts.append(order)

    def was_sent(order, fence):
        fences[order] = max(fence, fences.get(order, 0))  # the bank refuses earlier attempts from here on
        return order in payouts

    @app.on("pay", idempotent=True)
    async def pay(request: Request, order: int) -> None:
        own = books.of(request)
        if own.state.get(order) == "sending":
            if not mended:
                del own.state[order]
                await own.checkpoint()
            if await outside(was_sent, order, own.fence.number):
                own.state[order] = "sent"
        if own.state.get(order) != "sent":
            own.state[order] = "sending"
            await own.checkpoint()
            await outside(send, order, own.fence.number)
            own.state[order] = "sent"

    async def check(node, done):
        assert all(payouts.count(order) == 1 for order in done)

    await cluster.start(3, app)
    return Program(calling(pay), check)
