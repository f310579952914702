"""A reminder with ``shared=True`` runs beside the calls of its key. Any other reminder keeps its turn."""

import re

import pytest
import trio

from swimring import ConfigError, LocalProtocolError, Reminder, Request, Service
from tests.support.state.between_keys import start

KINDS = {
    "durable": {"durable": True},
    "in memory": {"replicas": 1},
    "without turns": {"durable": True, "one_at_a_time": False},
}
each_kind = pytest.mark.parametrize("kind", KINDS)


class Outbox:
    """Keys whose messages each take a while. ``then`` runs after that wait."""

    def __init__(self, kind="durable", *, takes=1, fails=False, then=None):
        app = self.app = Service("outbox")
        keys = self.keys = app.own_keys(list[int], auto_create=False, **KINDS[kind])
        self.sent = []

        @keys.on_reminder("send", shared=True)
        async def send(request: Request, reminder: Reminder[int]) -> None:
            await trio.sleep(takes)
            if then is not None:
                await then(request)
            self.sent.append(reminder.data)
            if fails and reminder.attempt == 1:
                raise ConnectionError

        @app.on("post", once=True)
        async def post(request: Request, numbers: list[int], name: str | None = None) -> None:
            keys.of(request).state = []
            for number in numbers:
                await keys.of(request).remind("send", id=name, data=number, after=0)

        @app.on("change", once=False)
        async def change(request: Request, takes: float) -> None:
            async with keys.of(request).turn():
                keys.of(request).state.append(1)
                await trio.sleep(takes)
                keys.of(request).state.append(2)

        @app.on("delete")
        async def delete(request: Request) -> None:
            await keys.of(request).delete(drop_messages=True)

        @app.on("show", idempotent=True, shared=True)
        async def show(request: Request) -> list[int] | None:
            return keys.of(request).state if keys.of(request).exists else None

        self.post, self.change, self.delete, self.show = post, change, delete, show

    async def begin(self, cluster, *numbers, name=None):
        """Start nodes, post to the key "a", and return a node while the first message is being sent."""
        node = await start(cluster, 2, self.app)
        await node.call(self.post, "a", list(numbers), name)
        await trio.sleep(0.2)
        return node


@each_kind
async def test_no_call_waits_for_a_shared_reminder(cluster, kind):
    outbox = Outbox(kind)
    node = await outbox.begin(cluster, 1)
    await node.call(outbox.change, "a", 0)
    assert outbox.sent == []


@each_kind
@pytest.mark.parametrize("fails", [False, True])
async def test_its_end_stores_no_half_of_another_change(cluster, kind, fails):
    outbox = Outbox(kind, fails=fails)
    node = await outbox.begin(cluster, 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, outbox.change, "a", 5)
        await trio.sleep(1.5)
        amid = await node.call(outbox.show, "a"), len(outbox.sent)
    assert amid == ([], 1)
    assert await node.call(outbox.show, "a") == [1, 2]


@each_kind
@pytest.mark.parametrize("fails", [False, True])
async def test_its_end_brings_no_deleted_key_back(cluster, kind, fails):
    outbox = Outbox(kind, fails=fails)
    node = await outbox.begin(cluster, 1, 2)
    await node.call(outbox.delete, "a")
    await trio.sleep(4)
    assert (await node.call(outbox.show, "a"), outbox.sent) == (None, [1])


@each_kind
async def test_its_end_leaves_a_reminder_that_was_set_anew(cluster, kind):
    outbox = Outbox(kind)
    node = await outbox.begin(cluster, 1, name="same")
    await node.call(outbox.post, "a", [2], "same")
    await trio.sleep(4)
    assert outbox.sent == [1, 2]


@each_kind
async def test_it_may_call_its_own_key_and_the_next_one_sees_that_checkpoint(cluster, kind):
    seen = []

    async def change(request):
        await request.node.call(outbox.change, "a", 0)
        seen.append(request.own.state)

    outbox = Outbox(kind, takes=0, then=change)
    await outbox.begin(cluster, 1, 2)
    assert seen == [[], [1, 2]]


async def test_it_begins_behind_the_call_that_has_set_it(cluster):
    outbox = Outbox(takes=0)

    @outbox.app.on("post_early")
    async def post_early(request: Request) -> list[int]:
        await outbox.keys.of(request).remind("send", data=1, after=0)
        await trio.sleep(1)
        return list(outbox.sent)

    node = await outbox.begin(cluster)
    assert await node.call(post_early, "a") == []
    await trio.sleep(0.1)
    assert outbox.sent == [1]


@pytest.mark.loses_data_on_purpose
async def test_it_cannot_write_and_a_lost_change_parks_it(cluster, caplog):
    async def write(request):
        own = request.own
        own.state.append(1)
        for method in own.checkpoint, own.delete, lambda: own.remind("send", data=2, after=0):
            with pytest.raises(LocalProtocolError, match="shared=True"):
                await method()

    outbox = Outbox(takes=0, then=write)
    node = await outbox.begin(cluster, 1)
    assert (await node.call(outbox.show, "a"), outbox.sent) == ([], [1])
    assert "has changed own.state, which is a copy" in caplog.text
    await trio.sleep(60)
    assert outbox.sent == [1]


@each_kind
@pytest.mark.parametrize("calls", ["during the move", "before the move", "another service"])
async def test_it_has_the_budget_of_a_move_unless_it_may_wait_for_that_move(cluster, caplog, kind, calls):
    app, mail, attempts = Service("outbox"), Service("mail"), []
    keys = app.own_keys(int, budget=20, **KINDS[kind])
    mail.own_keys(int, replicas=0)

    @app.on("post", once=True)
    async def post(request: Request) -> None:
        await keys.of(request).remind("send", after=0)

    @keys.on_reminder("send", shared=True)
    async def send(request: Request, reminder: Reminder) -> None:
        attempts.append(reminder.attempt)
        if calls == "before the move":
            await request.node.call(add, "a", 0)
        await request.node.call(deliver, "b")
        if calls != "another service":
            await request.node.call(add, "a", 1)

    @app.on("add", once=True)
    async def add(request: Request, count: int) -> int:
        keys.of(request).state += count
        return keys.of(request).state

    @mail.on("deliver", once=True, cancellable=True)
    async def deliver(request: Request) -> None:
        await trio.sleep(4)

    node = await start(cluster, 1, mail)
    await start(cluster, 2, app)
    await node.call(post, "a")
    await trio.sleep(0.5)
    with trio.fail_after(10):
        await cluster.owner_of("a", service="outbox").drain()
    await trio.sleep(6)
    assert (await node.call(add, "a", 0), attempts) == ((0, [1]) if calls == "another service" else (1, [1, 2]))
    assert [one.getMessage() for one in caplog.records if "reminder" in one.getMessage()] == []


async def test_it_keeps_up_with_a_busy_key_in_order(cluster):
    outbox = Outbox(takes=0)
    node = await outbox.begin(cluster)
    for number in range(100):
        await node.call(outbox.post, "a", [number])
    await trio.sleep(0.5)
    assert outbox.sent == list(range(100))


async def test_a_reminder_of_the_same_name_in_other_keys_keeps_its_own_options(cluster):
    outbox = Outbox()
    counters = outbox.app.own_keys(int, keys=re.compile(r"^counter"), replicas=0)

    @outbox.app.on("count", once=False)
    async def count(request: Request) -> int:
        await counters.of(request).remind("send", after=0)
        return counters.of(request).state

    @counters.on_reminder("send", once=False)
    async def send(request: Request, reminder: Reminder) -> None:
        counters.of(request).state += 1

    node = await outbox.begin(cluster, 1)
    await node.call(count, "counter")
    await trio.sleep(1)
    assert (await node.call(count, "counter"), outbox.sent) == (1, [1])


@pytest.mark.parametrize("options", [{"shared": 1}, {"shared": True, "once": True}])
def test_wrong_options_are_refused(options):
    async def ring(request: Request, reminder: Reminder) -> None: ...

    with pytest.raises(ConfigError, match="shared"):
        Outbox().keys.on_reminder("ring", **options)(ring)


# ------------------------------------------------------------------------------------------------ reminders with a turn


async def test_a_sale_waits_while_a_reminder_empties_the_till(cluster):
    app = Service("tills")
    tills = app.own_keys(int, durable=True)

    @app.on("sell", once=True)
    async def sell(request: Request, cents: int) -> None:
        tills.of(request).state += cents
        await tills.of(request).remind("flush", after=1)

    @tills.on_reminder("flush", once=False)
    async def flush(request: Request, reminder: Reminder) -> None:
        await request.node.call(deposit, "bank", tills.of(request).state)
        tills.of(request).state = 0

    @app.on("deposit", once=True, cancellable=True)
    async def deposit(request: Request, cents: int) -> int:
        await trio.sleep(3)
        tills.of(request).state += cents
        return tills.of(request).state

    node = await start(cluster, 2, app)
    await node.call(sell, "till", 100)
    await trio.sleep(1.5)
    await node.call(sell, "till", 20)
    await trio.sleep(10)
    assert await node.call(deposit, "bank", 0) == 120


async def test_a_reminder_has_its_turn_before_it_reads_its_state(cluster):
    app = Service("holds")
    holds = app.own_keys(str, durable=True)

    @app.on("hold", once=True)
    async def hold(request: Request) -> None:
        holds.of(request).state = "held"
        await holds.of(request).remind("expire", after=0)

    @holds.on_reminder("expire", once=False)
    async def expire(request: Request, reminder: Reminder) -> None:
        await request.node.call(free, "seat")
        holds.of(request).state = "expired"

    @app.on("free", once=True, cancellable=True)
    async def free(request: Request) -> None:
        await trio.sleep(3)

    @app.on("pay", once=True)
    async def pay(request: Request) -> str:
        return holds.of(request).state

    node = await start(cluster, 2, app)
    await node.call(hold, "ada")
    await trio.sleep(0.5)
    assert await node.call(pay, "ada") == "expired"


@pytest.mark.parametrize("once", [False, True])
async def test_it_sets_itself_anew_with_other_data_through_a_handler(cluster, once):
    app = Service("export")
    keys = app.own_keys(int, durable=True)
    pages = []

    @keys.on_reminder("fetch", shared=True)
    async def fetch(request: Request, reminder: Reminder[int]) -> None:
        pages.append(reminder.data)
        if reminder.data < 3:
            await request.node.call(plan, "a", reminder.data + 1)

    @app.on("plan", once=once)
    async def plan(request: Request, page: int) -> None:
        await keys.of(request).remind("fetch", data=page, after=1)

    node = await start(cluster, 1, app)
    await node.call(plan, "a", 1)
    await trio.sleep(30)
    assert pages == [1, 2, 3]
