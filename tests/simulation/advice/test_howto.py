"""The advice of the how-to pages about outside systems, threads and busy keys, followed on an ordinary day."""

import asyncio
import time
from collections import Counter
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from swimring import ConnectionLost, Reminder, Request, Service, asyncio_loop
from tests.support.simulation.ordinary_day import USERS, Day, Provider
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


class Tables:
    """The two tables of "Work beside your own tables". tests/integration runs its statements on PostgreSQL."""

    def __init__(self):
        self.credits, self.balances = {}, {}

    async def execute(self, statement, *values):
        await trio.sleep(0.002)
        match statement.split()[0], values:
            case "DELETE", [row]:
                self.credits.pop(row, None)
            case "INSERT", [account, cents, plan, version] if version > self.balances.get(account, [0])[0]:
                self.balances[account] = version, cents, plan
        rows = list(self.credits.values())
        await trio.sleep(0.002)
        return rows


async def test_tables_keys_and_late_webhooks_stay_in_step(cluster):
    accounts, tables = program_of("howto/work-beside-your-tables.md", "# accounts.py"), Tables()
    database = accounts.sql.opened_by(lambda _: nullcontext(tables.execute))
    day = await Day.begin(cluster, accounts.app, resources=[database])

    async def send_webhooks(visit):
        await day.node.call(accounts.credit, visit.user, visit.id, 1000)
        await day.node.call(accounts.plan_changed, visit.user, visit.id, at=1 + visit.number)

    async def act(visit):
        tables.credits[visit.number] = {"id": visit.number, "account": visit.user, "cents": 1}
        await send_webhooks(visit)

    await day.run(act, evening=70)
    for visit in reversed(day.visits):
        if not visit.is_answered:
            await send_webhooks(visit)
    await trio.sleep(1)
    for user in USERS:
        visits = [visit for visit in day.visits if visit.user == user]
        assert tables.balances[user][1:] == (1001 * len(visits), visits[-1].id)


async def test_the_ids_of_handlers_charge_at_most_once_but_a_charge_outlasts_its_undone_handler(cluster):
    app, provider = Service("till"), Provider(loses_replies=False)
    tills = app.own_keys(list[str], durable=True)

    @app.on("buy", once=True, cancellable=True)
    async def buy(request: Request, order: str) -> None:
        await provider.charge(tills.of(request).call_id, order)
        tills.of(request).state.append(order)

    @app.on("forward", idempotent=True)
    async def forward(request: Request, order: str) -> None:
        await provider.charge(order, order)
        tills.of(request).state.append(order)

    @app.on("orders", idempotent=True)
    async def orders(request: Request) -> list[str]:
        return tills.of(request).state

    day = await Day.begin(cluster, app)
    await day.run(lambda visit: day.node.call(buy if visit.number % 5 else forward, visit.user, visit.id))
    day.assert_each_counts_once(provider.charges.values())
    assert {order for user in USERS for order in await day.node.call(orders, user)} < {*provider.charges.values()}


async def test_an_erasure_leaves_no_run_even_right_after_an_order(cluster):
    shop = program_of("howto/erase-a-persons-data.md", "# shop.py")
    day = await Day.begin(cluster, shop.shop, shop.orders)

    async def act(visit):
        customer = USERS[visit.number // 2 % 6]
        if visit.number % 2:
            await day.node.call(shop.erase, customer)
        else:
            await day.node.call(shop.order, customer, visit.id, "12 Elm Street")

    await day.run(act, may_raise=ValueError, evening=40)
    for user in USERS:
        await day.node.call(shop.erase, user)
    assert [run_id async for run_id, _ in shop.orders.runs(day.node)] == []
    assert not (await day.node.find(shop.customers, {"address": "12 Elm Street"})).states


async def test_middleware_keeps_tenants_apart_and_audits_each_answered_call(cluster, caplog):
    class Accounts:
        async def user_of(self, token):
            await trio.sleep(0.005)
            return token

    caplog.set_level("INFO", "audit")
    shop = program_of("howto/guard-and-audit-calls.md", "# shop.py")
    database = shop.accounts.opened_by(lambda _: nullcontext(Accounts()))
    day = await Day.begin(cluster, shop.app, middleware=[shop.audit], resources=[database])

    async def act(visit):
        basket = f"{visit.user}/{visit.number}"
        with pytest.raises(PermissionError):
            await day.node.call(shop.put, basket, "beer", token=visit.friend, user=visit.user)
        assert await day.node.call(shop.put, basket, "tea", token=visit.user) == [f"tea, by {visit.user}"]
        assert f"shop:put for {basket} by {day.node.name}: done" in caplog.text

    await day.run(act, crash_may_raise=ConnectionLost)


async def test_no_two_threads_of_the_middleware_use_the_connection_at_once(cluster):
    class Connection:
        """As that of sqlite3, whose threads share a prepared statement."""

        def execute(self, _query, values):
            self.bound = values
            time.sleep(0.01)  # noqa: TID251 - virtual time, in a simulated thread
            return self

        def fetchone(self):
            return self.bound

    accounts = program_of("howto/guard-and-audit-calls.md", "# shop.py").Accounts(Connection())
    [one] = await cluster.start(1)
    assert await one.node.at_once(12).for_each(USERS, accounts.user_of) == {user: user for user in USERS}


async def test_a_split_key_with_pure_writes_adds_up(cluster):
    app = Service("likes")
    likes = app.own_keys(list[str], durable=True)
    parts = [f"post-1/{number}" for number in range(4)]

    @app.on("like", once=True, pure=True)
    async def like(request: Request, text: str) -> None:
        likes.of(request).state.append(text)

    @app.on("read", idempotent=True, shared=True)
    async def read(request: Request) -> list[str]:
        return likes.of(request).state

    async def total():
        return [text for part in (await day.node.call_many(read, parts)).values() for text in part.value]

    async def act(visit):
        await day.node.call(like, day.dice.choice(parts), visit.id)
        assert visit.id in await total()

    day = await Day.begin(cluster, app)
    await day.run(act)
    day.assert_each_counts_once(await total())


async def test_calls_that_take_seconds_finish_in_a_roll_within_their_budget(cluster):
    keyed, stateless, done = Service("keyed"), Service("stateless"), []
    keyed.own_keys(int, durable=True, budget=20)

    async def work(request: Request) -> None:
        await trio.sleep(3)
        done.append(request.key_text)

    handlers = [keyed.on("work")(work), stateless.on("work")(work)]
    day = await Day.begin(cluster, keyed, stateless, drain_within=5)
    await day.run(lambda visit: day.node.call(handlers[visit.number % 2], visit.id), crash_may_raise=ConnectionLost)
    day.assert_each_counts_once(done)


async def test_one_limiter_bounds_the_threads_of_a_handler_also_those_that_were_abandoned(cluster):
    app, running, peaks = Service("threads"), Counter(), set()

    @app.resource
    @asynccontextmanager
    async def threads(node):
        yield trio.CapacityLimiter(2)

    def block(limiter):
        running[limiter] += 1
        peaks.add(running[limiter])
        time.sleep(0.05)  # noqa: TID251 - virtual time, in a simulated thread
        running[limiter] -= 1

    @app.on("work", idempotent=True)
    async def work(request: Request) -> None:
        limiter = threads.of(request)
        await trio.to_thread.run_sync(block, limiter, limiter=limiter, abandon_on_cancel=True)

    day = await Day.begin(cluster, app)
    await day.run(lambda visit: day.node.call(work, visit.user))
    assert max(peaks) == 2


async def test_a_transaction_on_asyncio_ends_with_its_caller(cluster):
    app, table = Service("shop"), []
    app.resource(asyncio_loop)

    @asynccontextmanager
    async def transaction():
        pending = []
        yield pending
        table.extend(pending)

    async def insert(row):
        async with transaction() as pending:
            pending.append(row)
            await asyncio.sleep(0.5)

    async def rows(row):
        await asyncio.sleep(0.002)
        yield row

    @app.on("write")
    async def write(request: Request, text: str) -> None:
        loop = asyncio_loop.of(request)
        async with loop.enter(nullcontext, text) as value:
            async for row in loop.iterate(rows, value):
                await loop.run(insert, row)

    day = await Day.begin(cluster, app)
    await day.run(lambda visit: day.node.call(write, visit.user, visit.id), crash_may_raise=ConnectionLost)
    day.assert_each_counts_once(table)
    assert not [visit for visit in day.visits if visit.id in table and not (visit.is_answered or visit.error)]


async def test_a_time_limit_around_a_read_on_asyncio_loses_no_message(cluster):
    app, taken, handled = Service("consumer"), [], []
    app.resource(asyncio_loop)

    async def read(text, seconds):
        await asyncio.sleep(seconds)
        taken.append(text)
        return text

    @app.on("consume")
    async def consume(request: Request, text: str, seconds: float) -> None:
        with trio.move_on_after(0.01):
            handled.append(await asyncio_loop.of(request).run(read, text, seconds))

    async def act(visit):
        await day.node.call(consume, visit.user, visit.id, day.dice.choice([0.009, 0.01, 0.011]))

    day = await Day.begin(cluster, app)
    await day.run(act, crash_may_raise=ConnectionLost)
    assert sorted(taken) == sorted(handled)
    assert 0 < len(handled) < len(day.answered)


async def test_an_outbox_passes_the_middleware_only_with_a_token(cluster):
    class Accounts:
        async def user_of(self, token):
            return token or None

    shop, received = program_of("howto/guard-and-audit-calls.md", "# shop.py"), []

    @shop.app.on("share", once=True, cancellable=True)
    async def share(request: Request, item: str, *, token: str = "", user: str = "") -> None:
        await shop.baskets.of(request).remind("send", after=0, data=(user, item))

    @shop.baskets.on_reminder("send", shared=True)
    async def send(request: Request, reminder: Reminder[tuple[str, str]]) -> None:
        user, item = reminder.data
        with pytest.raises(PermissionError):
            await request.node.call(shop.put, f"{user}/2", item)
        await request.node.call(shop.put, f"{user}/2", item, token=user)
        received.append(item)

    day = await Day.begin(cluster, shop.app, resources=[shop.accounts.opened_by(lambda _: nullcontext(Accounts()))])
    await day.run(lambda visit: day.node.call(share, f"{visit.user}/1", visit.id, token=visit.user), evening=20)
    assert {visit.id for visit in day.answered} <= set(received)


@pytest.mark.parametrize(("second_id", "runs_left"), [("o1", []), ("o2", ["o1"])])
async def test_an_erasure_spares_the_run_of_another_customer_only_if_their_ids_differ(cluster, second_id, runs_left):
    shop = program_of("howto/erase-a-persons-data.md", "# shop.py")
    [one] = await cluster.start(1, shop.shop, shop.orders)
    for customer, order_id in ("ada", "o1"), ("bob", second_id):
        await one.node.call(shop.order, customer, order_id, f"the house of {customer}")
        await trio.sleep(1)
    await one.node.call(shop.erase, "bob")
    assert [run_id async for run_id, _ in shop.orders.runs(one.node)] == runs_left
