"""A retry that differs from an attempt whose calls have counted is refused, and a correct one is not."""

from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, make_dataclass

import pytest
import trio

from swimring import (
    CallError,
    HandlerFailed,
    Reminder,
    Request,
    RetryDiverged,
    Service,
    Unreachable,
    retries_may_differ,
)
from swimring.calls import OutgoingCall, hash_of_meaning
from swimring.recipes import KeyValue, SortedSets, Step, Topics, WorkflowRun, Workflows
from swimring.service import builtin_api
from swimring.service.handlers.endpoint import meaning_of
from tests.support.state.between_keys import logged, start


class Shop:
    """Runs ``work(node, attempt)`` as a reminder or a step, until it succeeds or waits for an operator."""

    def __init__(self, kind, work):
        self._kind = kind
        self.bank, self._app, self._flows = bank, app, flows = Service("bank"), Service("shop"), Workflows("flows")
        accounts, orders = bank.own_keys(list[int], durable=True), app.own_keys(int, durable=True)
        self.refusals, self.attempts, self.is_done = 0, 0, False

        @bank.on("debit", once=True)
        async def debit(request: Request, cents: int) -> list[int]:
            if self.refusals:
                self.refusals -= 1
                raise ConnectionError("busy")
            accounts.of(request).state += [cents] if cents else []
            return accounts.of(request).state

        async def attempt(node):
            self.attempts += 1
            await work(node, self.attempts)
            self.is_done = True

        @app.on("order", once=True)
        async def order(request: Request) -> None:
            await orders.of(request).remind("pay", after=0)

        @orders.on_reminder("pay", once=True)
        async def pay(request: Request, reminder: Reminder) -> None:
            await attempt(request.node)

        async def pay_in_step(step: Step) -> None:
            await attempt(step.node)

        @flows.workflow("buy")
        async def buy(run: WorkflowRun) -> None:
            await run.step(pay_in_step)

        self.debit, self._order, self._buy = debit, order, buy

    async def begin(self, cluster, *others):
        self._cluster = cluster
        self.node = await start(cluster, 1, self.bank, *others)
        await start(cluster, 2, self._app, self._flows)
        await (self._buy.start(self.node, "o1") if self._kind == "step" else self.node.call(self._order, "o1"))

    async def crash(self):
        self._cluster.owner_of("o1", service=self._flows if self._kind == "step" else self._app).crash()
        await trio.sleep_forever()

    async def revive(self):
        if self._kind == "step":
            await self._flows.retry(self.node, "o1")
        else:
            owner = self.node.peer(self._cluster.owner_of("o1", service=self._app).name)
            await owner.call(builtin_api.restart_key, None, "shop", b"o1", parked=True)

    async def debits(self):
        await trio.sleep(400)
        return await self.node.call(self.debit, "ada", 0)


KINDS = pytest.mark.parametrize("kind", ["reminder", "step"])


@KINDS
@pytest.mark.parametrize("end", ["error", "crash"])
@pytest.mark.parametrize("form", ["plain", "caught", "named", "after a failed try", "call_many", "for_each"])
async def test_a_new_price_is_refused_and_the_work_waits_for_an_operator(cluster, caplog, kind, end, form):
    async def work(node, attempt):
        caller = node.repeated_as("order 1") if form == "named" else node
        if form == "after a failed try" and attempt == 1:
            shop.refusals = 1
            with pytest.raises(HandlerFailed):
                await caller.call(shop.debit, "ada", 401)
        with suppress(RetryDiverged) if form == "caught" else nullcontext():
            if form == "call_many":
                await node.call_many(shop.debit, ["bob", "ada"][attempt - 1 :], 400 + attempt)
            elif form == "for_each":
                await node.at_once(2).for_each(["ada"], lambda key: node.call(shop.debit, key, 400 + attempt))
            else:
                await caller.call(shop.debit, "ada", 400 + attempt)
        if attempt == 1:
            await shop.crash() if end == "crash" else 1 / 0

    shop = Shop(kind, work)
    await shop.begin(cluster)
    assert (await shop.debits(), shop.attempts) == ([401], 2)
    [line] = logged(caplog, "once.diverged")
    assert all(
        words in line for words in ("bank:debit of key 'ada'", "changed class", "beforehand", "retries_may_differ")
    )


@KINDS
@pytest.mark.parametrize("fails_between", [False, True])
async def test_the_block_around_the_refused_call_alone_frees_the_work(cluster, kind, fails_between):
    async def work(node, attempt):
        with retries_may_differ() if attempt > 2 else nullcontext():
            await node.call(shop.debit, "ada", attempt)
        assert attempt > 1 or not fails_between
        await node.call(shop.debit, "ada", 70)
        assert attempt > 1

    shop = Shop(kind, work)
    await shop.begin(cluster)
    await trio.sleep(30)
    await shop.revive()
    assert (sorted(await shop.debits()), shop.is_done) == ([1, 3, 70], True)


@KINDS
async def test_a_retry_that_lacks_the_refund_of_its_debit_does_not_succeed(cluster, caplog, kind):
    async def work(node, attempt):
        await node.call(shop.debit, "ada", 30)
        try:
            assert attempt > 1
        except AssertionError:
            await node.call(shop.debit, "ada", -30)
            raise

    shop = Shop(kind, work)
    await shop.begin(cluster)
    assert await shop.debits() == [30, -30]
    assert "Undo in a step" in logged(caplog, "once.diverged")[0]


@KINDS
@pytest.mark.parametrize("form", ["child tasks", "create if missing", "skipped row", "status"])
async def test_a_correct_retry_is_not_refused(cluster, caplog, kind, form):
    store = KeyValue("statuses", int, durable=True)

    async def debit_after(node, seconds, cents):
        await trio.sleep(seconds)
        await node.call(shop.debit, "ada", cents)

    async def work(node, attempt):
        if form == "child tasks":
            async with trio.open_nursery() as nursery:
                for cents in (1, 2) if attempt > 1 else (2,):
                    nursery.start_soon(debit_after, node, cents, cents)
        else:
            shop.refusals = int(form == "skipped row" and attempt == 1)
            if form == "status":
                await store.put(node, "order", attempt)
            if form != "create if missing" or attempt == 1:
                with suppress(HandlerFailed):
                    await node.call(shop.debit, "ada", 1)
            await node.call(shop.debit, "ada", 2)
        assert attempt > 1

    shop = Shop(kind, work)
    await shop.begin(cluster, store)
    assert (sorted(await shop.debits()), shop.is_done, logged(caplog, "once.diverged")) == ([1, 2], True, [])


@KINDS
@pytest.mark.parametrize("form", ["call", "call_many"])
async def test_a_further_key_of_call_many_takes_the_place_of_no_later_call(cluster, caplog, kind, form):
    async def work(node, attempt):
        await node.call_many(shop.debit, ["bob", "ada"][:attempt], 1)
        await (node.call(shop.debit, "ada", 2) if form == "call" else node.call_many(shop.debit, ["ada"], 2))
        assert attempt > 1

    shop = Shop(kind, work)
    await shop.begin(cluster)
    assert (await shop.debits(), shop.is_done, logged(caplog, "once.diverged")) == ([2, 1], True, [])


@KINDS
@pytest.mark.parametrize("first", ["look", "debit"])
async def test_a_retry_may_leave_out_the_call_by_which_an_error_was_mended(cluster, caplog, kind, first):
    async def work(node, attempt):
        shop.refusals = int(attempt == 1)
        try:
            await node.call(shop.debit, "ada", 2 if first == "debit" else 0)
        except HandlerFailed:
            await node.call(shop.debit, "ada", 1)  # as to create what is missing
            if first == "debit":
                await node.call(shop.debit, "ada", 2)
        if first == "look":
            await node.call(shop.debit, "ada", 2)
        assert attempt > 1

    shop = Shop(kind, work)
    await shop.begin(cluster)
    assert (await shop.debits(), shop.is_done, logged(caplog, "once.diverged")) == ([1, 2], True, [])


# ---------------------------------------------------------------------------------------------------------- named calls


def wallets():
    app = Service("wallets")
    coins = app.own_keys(float, durable=True)

    @app.on("add", once=True)
    async def add(request: Request, amount: float) -> bool:
        if coins.of(request).state + amount < 0:
            return False
        coins.of(request).state += amount
        return True

    @app.on("show", idempotent=True)
    async def show(request: Request) -> float:
        return coins.of(request).state

    return app, add, show


@pytest.mark.parametrize("end", ["error", "refused call", "cancellation"])
@pytest.mark.parametrize("second", ["refund", "report", "other key", "no change"])
async def test_a_named_call_keeps_its_error_only_if_it_has_undone_a_call(cluster, end, second):
    (app, add, show), shipped = wallets(), []
    faults = [{"error": OSError(), "refused call": Unreachable("no carrier"), "cancellation": None}[end]]

    @app.on("checkout", once=True, cancellable=True)
    async def checkout(request: Request) -> None:
        await request.node.call(add, "ada", 30)
        try:
            if faults:
                raise faults.pop() or await trio.sleep_forever()
        except BaseException:
            with trio.CancelScope(shield=True), retries_may_differ() if second == "report" else nullcontext():
                await request.node.call(add, "bob" if second == "other key" else "ada", -30 * (second == "refund"))
            raise
        shipped.append(request.key)

    node = await start(cluster, 1, app)
    for pause in 0, 400:
        await trio.sleep(pause)  # the key closes
        await node.call(add, "order", 1)  # and forgets its old answers
        with suppress(CallError, OSError, RetryDiverged), trio.move_on_after(5):
            await node.repeated_as("request").call(checkout, "order")
    assert (shipped, await node.call(show, "ada")) == (([], 0) if second == "refund" else (["order"], 30))


async def test_a_named_call_has_undone_nothing_if_its_first_call_has_changed_nothing(cluster):
    (app, add, show), faults = wallets(), [OSError(), OSError()]

    @app.on("checkout", once=True, cancellable=True)
    async def checkout(request: Request) -> None:
        await request.node.call(add, "ada", -30)  # ada has too little
        try:
            if faults:
                raise faults.pop()
        except OSError:
            await request.node.call(add, "ada", 1)
            raise

    node = await start(cluster, 2, app)
    for _ in range(2):  # the second run gets stored answers
        with pytest.raises(HandlerFailed):
            await node.repeated_as("request").call(checkout, "order")
    await node.repeated_as("request").call(checkout, "order")
    assert await node.call(show, "ada") == 1


@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_durable_key_remembers_a_named_call_only_if_it_has_had_an_effect(cluster, is_busy):
    app, add, show = wallets()
    node = await start(cluster, 1, app)
    assert await node.repeated_as("top-up").call(add, "ada", 10)
    assert not await node.repeated_as("invoice").call(add, "ada", -50)
    await node.call(add, "ada", 100)
    for _ in range(3):
        await trio.sleep(3600)
        if is_busy:
            await node.call(add, "ada", 0)
    async with trio.open_nursery() as nursery:  # those that wait for the turn read their receipts ahead
        for name, amount in [("top-up", 10), ("invoice", -50)] * 3:
            nursery.start_soon(node.repeated_as(name).call, add, "ada", amount)
    assert await node.call(show, "ada") == 60


@pytest.mark.parametrize("amounts", [(5, 5.0), (5.0, 5)])
@pytest.mark.parametrize("pause", [0, 600])
async def test_a_name_counts_once_when_an_int_becomes_a_float(cluster, amounts, pause):
    app, add, show = wallets()
    node = await start(cluster, 1, app)
    for amount in amounts:
        message = {"ns": "wallets", "cmd": "add", "key": "ada", "amount": amount}
        assert await node.repeated_as("order").request(message, once=True)
        await trio.sleep(pause)
        await node.call(add, "ada", 0)
    assert await node.call(show, "ada") == 5


@pytest.mark.parametrize("may_differ", [False, True])
async def test_a_named_handler_that_has_raised_keeps_its_places(cluster, may_differ):
    (app, add, show), shop = wallets(), Service("shop")
    shop.own_keys(int, durable=True)
    deliveries = []

    @shop.on("paid", once=True, cancellable=True)
    async def paid(request: Request) -> None:
        deliveries.append(len(deliveries) + 1)
        with retries_may_differ() if may_differ else nullcontext():
            await request.node.call(add, "audit", deliveries[-1])
        assert len(deliveries) > 1

    node = await start(cluster, 1, app, shop)
    with pytest.raises(CallError):
        await node.repeated_as("event").call(paid, "ada")
    with nullcontext() if may_differ else pytest.raises(CallError, match="other arguments"):
        await node.repeated_as("event").call(paid, "ada")
    assert await node.call(show, "audit") == (3 if may_differ else 1)


async def test_one_idempotency_key_serves_two_topics_of_a_partition(cluster):
    news = Topics("news", str)
    node = await start(cluster, 1, news)
    received = []
    async with news.subscribe(node, "order/7/#") as messages:
        for topic in "order/7/buyer", "order/7/seller", "order/7/buyer":
            await node.request({"ns": "news", "cmd": "send", "topic": topic, "payload": "paid", "idempotency_key": "1"})
        with trio.move_on_after(5):
            async for message in messages:
                received.append(message.topic)
    assert received == ["order/7/buyer", "order/7/seller"]


@pytest.mark.parametrize("releases", [(15, 16), (16, 16)])
@pytest.mark.parametrize("pause", [0, 600])
async def test_an_idempotency_key_publishes_once_whichever_release_has_stored_it(cluster, releases, pause):
    news = Topics("news", str, durable=True)
    node = await start(cluster, 1, news)
    received = []
    async with news.subscribe(node, "order") as messages:
        for release in releases:
            if release == 15:
                await news.publish(node.repeated_as("1", compare_fields=False), "order", "paid")
            else:
                fields = {"topic": "order", "payload": "paid", "idempotency_key": "1"}
                await node.request({"ns": "news", "cmd": "send", **fields})
            await trio.sleep(pause)
            await news.publish(node, "order", "other")  # after the pause, this turns the answer into a receipt
        with trio.move_on_after(5):
            async for message in messages:
                received.append(message.payload)
    assert received == ["paid", "other", "other"]


async def test_adding_to_a_sorted_set_has_the_id_that_it_has_in_release_0_15(cluster):
    scores = SortedSets("scores", str, durable=True)
    node = await start(cluster, 1, scores)
    as_in_0_15 = {"ns": "scores", "cmd": "add", "key": "game", "scores": [["ada", 1.0]]}
    await node.repeated_as("join").request(as_in_0_15, once=True)
    await scores.increment(node, "game", "ada", 5)
    await scores.add(node.repeated_as("join"), "game", {"ada": 1.0})
    assert await scores.increment(node, "game", "ada", 0) == 6


def test_a_new_field_with_a_factory_leaves_the_meaning_of_a_call_as_it_was():
    @dataclass
    class Options:
        express: bool = False

    def meaning(*more):
        kind = make_dataclass("Payment", [("cents", int), *more])

        @Service("wallets").on("pay", once=True)
        async def pay(request: Request, payment: kind) -> None: ...

        call = OutgoingCall("wallets", "pay", "ada")
        call.meaning = lambda: meaning_of(pay, (kind(100),), {})
        return hash_of_meaning(call, "work")

    assert meaning() == meaning(("options", Options, field(default_factory=Options)))
