"""The advice on changed classes, rates, lagging reads and wildcards on an ordinary day, and that on partitions."""

import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated

import pytest
import trio

from swimring import CallError, HandlerFailed, InvalidRequest, KeepUnknown, Rate, Reminder, Request, Service
from swimring.recipes import LockLost, Locks, Run, Schedule, Topics
from swimring.recipes._shared import topic_filters
from tests.support.simulation.ordinary_day import USERS, Day
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


@dataclass
class Text:
    text: str


def orders_of(kind, field, *, is_named=False, **options):
    """Return a service whose keys send each other a ``kind``, from an outbox or from their handlers."""
    app = Service("orders")
    keys = app.own_keys(list[str], durable=True)

    @app.on("post", once=True)
    async def post(request: Request, to: str, text: str) -> None:
        await keys.of(request).remind("send", after=0, data=(to, kind(**{field: text})))

    @keys.on_reminder("send", shared=True)
    async def send(request: Request, reminder: Reminder[tuple[str, kind]]) -> None:
        named = request.node.repeated_as(reminder.call_id, compare_fields=False)
        await (named if is_named else request.node).call(receive, *reminder.data)
        await trio.sleep(0.5)  # so that faults come between the call and the end

    @app.on("forward", once=True, cancellable=True)
    async def forward(request: Request, to: str, text: str) -> None:
        named = request.node.repeated_as(keys.of(request).call_id, compare_fields=False)
        await named.call(receive, to, kind(**{field: text}))
        await trio.sleep(0.5)

    @app.on("receive", once=True, **options)
    async def receive(request: Request, order: kind) -> None:
        keys.of(request).state.append(getattr(order, field))

    @app.on("read", idempotent=True, confirmed=False)
    async def read(request: Request) -> list[str]:
        return keys.of(request).state

    async def assert_delivery(day):
        async def act(visit):
            handler, key = (post, visit.user) if visit.number % 3 else (forward, visit.id)
            await day.node.call(handler, key, visit.friend, visit.id)
            if handler is forward:
                await trio.sleep(1)
                assert visit.id in await day.node.call(read, visit.friend)

        await day.run(act, evening=45)
        day.assert_each_counts_once([text for user in USERS for text in await day.node.call(read, user)])

    return app, assert_delivery


@pytest.mark.parametrize(("deploy", "is_named"), [(1, True), (2, False)])
async def test_messages_count_once_in_a_roll_that_changes_their_class(cluster, monkeypatch, deploy, is_named):
    monkeypatch.setitem(sys.modules, "changes", program_of("howto/change-a-class.md", "# changes.py"))
    orders = program_of("howto/change-a-class.md", "# orders.py")
    versions = [(orders.Before, "note"), (orders.FirstDeploy, "comment"), (orders.SecondDeploy, "comment")]
    old, assert_delivery = orders_of(*versions[deploy - 1], is_named=is_named)
    new, _ = orders_of(*versions[deploy], is_named=is_named)
    day = await Day.begin(cluster, old)
    for server in day.servers:
        server.setup = replace(server.setup, services=(new,))
    await assert_delivery(day)


def posts_in_a_renaming(sets, calls):
    """Return an outbox that sets the reminder ``sets``. ``calls`` has the command that each reminder calls."""
    app = Service("posts")
    walls = app.own_keys(list[str], durable=True)

    @app.on("post", once=True)
    async def post(request: Request, to: str, text: str) -> None:
        await walls.of(request).remind(sets, after=0, data=(to, text))

    async def receive(request: Request, text: str) -> None:
        walls.of(request).state.append(text)

    async def send(request: Request, reminder: Reminder[tuple[str, str]]) -> None:
        await request.node.call(handlers[calls[reminder.name]], *reminder.data)
        await trio.sleep(2)  # so that the key moves between the call and the end

    @app.on("read", idempotent=True)
    async def read(request: Request) -> list[str]:
        return walls.of(request).state

    handlers = {command: app.on(command, once=True)(receive) for command in ("old", "new")}
    for name in calls:
        walls.on_reminder(name, shared=True)(send)
    return app, post, read


@pytest.mark.parametrize("has_new_reminder", [True, False])
async def test_a_renamed_handler_counts_once_in_the_roll_only_if_a_new_reminder_calls_it(cluster, has_new_reminder):
    calls = {"send": "old", "send anew": "new"}
    old, post, read = posts_in_a_renaming("send", {"send": "old"})
    change = ("send anew", calls) if has_new_reminder else ("send", {"send": "new"})
    new, _, _ = posts_in_a_renaming(*change)
    day = await Day.begin(cluster, old)
    for server in day.servers:
        server.setup = replace(server.setup, services=(new,))
    await day.run(lambda visit: day.node.call(post, visit.user, visit.friend, visit.id), evening=60)
    texts = Counter([text for user in USERS for text in await day.node.call(read, user)])
    day.assert_each_counts_once(texts.keys())
    assert max(texts.values()) == (1 if has_new_reminder else 2)


async def test_messages_count_once_under_a_rate_for_each_key(cluster):
    app, assert_delivery = orders_of(Text, "text", rate=Rate(1, per="key", burst=1))
    await assert_delivery(await Day.begin(cluster, app))


async def test_a_wildcard_over_all_keys_gets_each_message_once(cluster, monkeypatch, in_a_sweep):
    if not in_a_sweep:
        monkeypatch.setattr(topic_filters, "PARTITIONS", 16)  # the wildcard opens a stream to each
    news, received = Topics("news", str), []
    day = await Day.begin(cluster, news)

    async def read():
        async for message in messages:
            received.append(message.payload)

    async with news.subscribe(day.node, "room/+", "#") as messages:
        await day.run(lambda visit: news.publish(day.node, f"room/{visit.user}", visit.id), beside=[read])
    day.assert_each_counts_once(received)


async def cut_off_each_in_turn(cluster, nodes):
    for one in nodes:
        with cluster.partition([one], [other for other in nodes if other is not one]):
            await trio.sleep(25)
        await cluster.settled()


async def test_transfers_on_both_sides_of_a_partition_keep_the_sum(cluster):
    wallets = program_of("guide/between-keys.md", "# wallets.py")
    nodes = await cluster.start(3, wallets.app)
    await cluster.settled()

    async def pay(node, number):
        with suppress(ValueError):
            await node.call(wallets.pay, USERS[number % 4], USERS[number % 3], 20)

    async with cluster.load(pay, rate=1, give_up=0.25, give_up_within=0.02):
        await cut_off_each_in_turn(cluster, nodes)
    await trio.sleep(90)
    found = [await nodes[0].node.call(wallets.show, user) for user in USERS[:4]]
    assert any(wallet.refunds for wallet in found)
    assert sum(wallet.coins for wallet in found) == 400


@pytest.mark.parametrize("durable", [False, True])
async def test_a_row_that_checks_the_fence_of_a_lock_loses_no_update_in_a_partition(cluster, durable):
    locks, row, written = Locks("locks", durable=durable), {"fence": 0, "count": 0}, []
    nodes = await cluster.start(3, locks)
    await cluster.settled()

    async def count(node, number):
        with suppress(LockLost, CallError):
            async with locks.hold(node, "row") as lock:
                row["fence"] = max(row["fence"], lock.fence.number)
                found = row["count"]
                await trio.sleep(0.5)
                if durable or row["fence"] == lock.fence.number:
                    row["count"] = found + 1
                    written.append(number)

    async with cluster.load(count, rate=1, give_up=0.25):
        await cut_off_each_in_turn(cluster, nodes)
    assert row["count"] == len(written) > 10


@pytest.mark.parametrize("durable", [False, True])
async def test_a_fence_lets_both_sides_write_for_one_due_time_unless_the_job_is_durable(cluster, durable):
    jobs, fences, written = Schedule("jobs", durable=durable), [0], Counter()

    @jobs.run("bill", every=5)
    async def bill(run: Run) -> None:
        if run.fence.number >= max(fences):
            fences.append(run.fence.number)
            written[run.due] += 1

    nodes = await cluster.start(3, jobs)
    await cluster.settled()
    await cut_off_each_in_turn(cluster, nodes)
    assert max(written.values()) == (1 if durable else 2)


async def test_a_job_that_skips_duplicate_rows_finishes_although_it_moves_with_the_same_due_time(cluster):
    jobs, attempts, unique_index = Schedule("jobs", replicas=1), [], set()

    @jobs.run("bill", every=10**7)
    async def bill(run: Run) -> None:
        attempts.append(run.due)
        for row in range(run.saved or 0, 50):
            unique_index.add((run.due, row))
            await trio.sleep(0.5)
            await run.save(row + 1)

    day = await Day.begin(cluster, jobs)
    await jobs.start(day.node, "bill")
    await day.run(lambda _: jobs.statuses(day.node), give_up_within=0.005, evening=30)
    assert len(unique_index) == 50
    assert attempts[0] == attempts[1], "an index of the due time alone would refuse the resumed run"


async def test_removing_an_unused_field_of_an_argument_needs_keep_unknown(cluster):
    @dataclass
    class TextWithNote(Text):
        note: str = ""

    def echo_of(name, kind):
        app = Service(name)

        @app.on("echo")
        async def echo(request: Request, message: kind) -> str:
            return message.text

        return app, echo

    strict, _ = echo_of("strict", Text)
    lenient, _ = echo_of("lenient", Annotated[Text, KeepUnknown])
    _, old_strict = echo_of("strict", TextWithNote)
    _, old_lenient = echo_of("lenient", TextWithNote)
    await cluster.start(1, strict, lenient)
    [caller] = await cluster.start(1)
    await cluster.settled()
    assert await caller.node.call(old_lenient, "ada", TextWithNote("hi")) == "hi"
    with pytest.raises(InvalidRequest, match="note"):
        await caller.node.call(old_strict, "ada", TextWithNote("hi"))


async def test_a_rollback_rewrites_a_value_if_the_handler_has_once_and_the_old_form_can_hold_it(cluster, monkeypatch):
    monkeypatch.setitem(sys.modules, "changes", program_of("howto/change-a-class.md", "# changes.py"))
    orders = program_of("howto/change-a-class.md", "# orders.py")
    nodes = []

    async def deploy(kind):
        app = Service("orders")
        keys = app.own_keys(kind, durable=True)

        @app.on("add", once=True)
        async def add(request: Request, cents: int) -> None:
            keys.of(request).state.price += cents

        async def price(request: Request) -> int:
            return keys.of(request).state.price

        app.on("read", idempotent=True)(price)
        app.on("rewrite", once=True)(price)
        nodes.extend(await cluster.start(1, app))
        await cluster.settled()
        if len(nodes) > 1:
            await nodes.pop(0).drain()

    async def call(command, key, **fields):
        return await nodes[0].node.request({"ns": "orders", "cmd": command, "key": key, **fields})

    await deploy(orders.SecondDeploy)
    for key, cents in [("only read", 100), ("rewritten", 100), ("odd", 150)]:
        await call("add", key, cents=cents)
    await deploy(orders.FirstDeploy)
    await call("read", "only read")
    await call("rewrite", "rewritten")
    with pytest.raises(HandlerFailed, match="down and up do not restore"):
        await call("add", "odd", cents=100)
    await deploy(orders.Before)
    assert await call("read", "rewritten") == 1
    with pytest.raises(HandlerFailed, match="the stored state does not fit"):
        await call("read", "only read")
