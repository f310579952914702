"""The calls of ``own.send``: stored with their turn, made afterwards, once, and in order for each destination."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import pytest
import trio

from swimring import CallError, ConfigError, InvalidRequest, LocalProtocolError, Reminder, Request, Service
from swimring.admin.inspection.documents import read_key_document
from swimring.mux import Limits
from swimring.ownership.sent_calls.batch import Batch
from swimring.ownership.sent_calls.outbox import Outbox
from swimring.recipes import KeyValue
from swimring.service import builtin_api
from tests.support.claims.oracle import context_of
from tests.support.state.between_keys import logged, start
from tests.support.state.sent_transfers import check_law
from tests.support.suite.tiers import all_but_first

PLACES = pytest.mark.parametrize("place", [{"durable": True}, {"replicas": 1}], ids=["durable", "memory"])
RECEIVERS = pytest.mark.parametrize("promise", [{"once": True}, {"idempotent": True}], ids=["once", "idempotent"])


class Post:
    """Senders that run any function as their handler, and durable receivers that can fail or hang."""

    def __init__(self, **options):
        self.app, self.walls = app, walls = Service("senders"), Service("walls")
        self.senders = senders = app.own_keys(int, sends=True, **options or {"durable": True})
        entries = walls.own_keys(list[int], durable=True)
        self.failing, self.hanging, self.begun, self.reminded = set(), set(), [], []
        self.ignored = set()

        @walls.on("add", once=True, cancellable=True)
        async def add(request: Request, value: int) -> None:
            self.begun.append(request.key)
            if self.hanging & {request.key, value}:
                await trio.sleep_forever()
            if request.key in self.failing:
                raise ValueError("the wall is full")
            if value not in self.ignored:
                entries.of(request).state.append(value)

        @walls.on("show", idempotent=True)
        async def show(request: Request) -> list[int]:
            return entries.of(request).state

        async def act(request: Request) -> None:
            await self._action(senders.of(request))

        @app.on("read", idempotent=True, shared=True)
        async def read(request: Request) -> int:
            return senders.of(request).state

        @senders.on_reminder("ring", once=False)
        async def ring(request: Request, reminder: Reminder) -> None:
            self.reminded.append(reminder.late)

        self.add, self._show, self.read = add, show, read
        self._handlers = {"once": app.on("once", once=True, cancellable=True)(act), "plain": app.on("plain")(act)}

    async def begin(self, cluster, count=1, **settings):
        self.node = await start(cluster, 1, self.walls, **settings)
        await start(cluster, count, self.app, **settings)
        return self

    async def run(self, action, kind="once"):
        self._action = action
        await self.node.call(self._handlers[kind], "ada")

    async def send(self, *calls, kind="once"):
        async def action(own):
            own.state += 1
            for key, value in calls:
                await own.send(self.add, key, value)

        await self.run(action, kind)

    async def wall(self, key, *, after=1):
        await trio.sleep(after)
        return await self.node.call(self._show, key)


@pytest.mark.costly
async def test_the_sum_stays_and_the_order_of_each_pair_holds(cluster, seed):
    await check_law(cluster, rate=4, pause=2)


@PLACES
@pytest.mark.parametrize("kind", ["once", "plain"])
async def test_a_call_is_made_only_after_the_commit_of_its_turn(cluster, place, kind):
    post = await Post(**place).begin(cluster, 2)
    post.failing.add("eve")
    await post.send(("eve", 0))  # its retries commit during the next turn

    async def action(own):
        await own.send(post.add, "bob", 1)
        await trio.sleep(10)
        assert "bob" not in post.begun
        own.state = 7

    await post.run(action, kind)
    assert (await post.wall("bob"), await post.node.call(post.read, "ada")) == ([1], 7)


@pytest.mark.parametrize("end", ["raises", "is cancelled"])
async def test_a_plain_handler_that_fails_sends_only_if_its_change_stays(cluster, end):
    post = await Post().begin(cluster, 2)

    async def action(own):
        own.state += 1
        await own.send(post.add, "bob", 1)
        await trio.sleep(10 if end == "is cancelled" else 0)
        raise ValueError

    with suppress(ValueError, CallError), trio.move_on_after(5):
        await post.run(action, "plain")
    await trio.sleep(1)
    cluster.owner_of("ada", service=post.app).crash()
    assert len(await post.wall("bob", after=60)) == await post.node.call(post.read, "ada")


async def test_a_transaction_that_raises_sends_nothing(cluster):
    post = await Post().begin(cluster)

    async def action(own):
        await own.send(post.add, "bob", 1)
        raise ValueError

    with pytest.raises(ValueError):
        await post.run(action)
    assert await post.wall("bob", after=60) == []


@PLACES
@pytest.mark.parametrize("trouble", ["failing", "hanging"])
async def test_a_receiver_in_trouble_delays_only_its_own_line(cluster, caplog, place, trouble):
    post = await Post(**place, idle=5).begin(cluster, 2, limits=Limits(call_lifetime=100))
    getattr(post, trouble).add("eve")
    await post.send(("eve", 1), ("eve", 2), ("bob", 1))
    await trio.sleep(20)
    await post.send(("eve", 3), ("bob", 2))
    await post.run(lambda own: own.remind("ring", after=0))
    assert await post.wall("bob") == [1, 2]
    assert [late < 1 for late in post.reminded] == [True]
    await trio.sleep(100)
    assert post.begun.count("eve") == (2 if trouble == "hanging" else 7)
    assert "walls:add of key 'eve', sent by key 'ada' of senders" in logged(caplog, "send.failing")[0]
    getattr(post, trouble).clear()
    cluster.owner_of("ada", service=post.app).crash()
    assert await post.wall("eve", after=400) == [1, 2, 3]


@PLACES
@pytest.mark.parametrize("kind", ["once", "plain"])
@pytest.mark.parametrize("drops", [False, True])
async def test_calls_outlast_a_deletion_unless_it_drops_them(cluster, place, kind, drops):
    post = await Post(**place).begin(cluster, 2)
    post.failing.add("bob")
    await post.send(("bob", 1))

    async def action(own):
        await own.send(post.add, "bob", 2)
        await own.delete(drop_messages=drops)
        await own.send(post.add, "bob", 3)

    await post.run(action, kind)
    cluster.owner_of("ada", service=post.app).crash()
    post.failing.clear()
    assert await post.wall("bob", after=90) == ([3] if drops else [1, 2, 3])
    assert [key async for key in post.node.keys(post.senders)] == []


@pytest.mark.slow
@PLACES
@pytest.mark.parametrize("trouble", all_but_first(pytest.mark.release, ["failing", "hanging", "recovering"]))
async def test_waiting_calls_neither_delay_nor_hasten_an_expiry(cluster, place, trouble):
    post = await Post(**place, forget_after=1600, idle=20).begin(cluster, 2)
    (post.hanging if trouble == "hanging" else post.failing).add("bob")
    await post.send(("bob", 1))
    for _ in range(2):
        await trio.sleep(1590)
        assert await post.node.call(post.read, "ada") == 1, "a read is a use"
    await trio.sleep(700)
    cluster.owner_of("ada", service=post.app).crash()
    if trouble == "recovering":
        post.failing.clear()
    await trio.sleep(1120)
    assert [key async for key in post.node.keys(post.senders)] == []
    assert await post.node.call(post.read, "ada") == 0
    post.failing.clear()
    post.hanging.clear()
    assert await post.wall("bob", after=4000) == [1]


async def test_a_full_key_names_the_destination_that_holds_most(cluster):
    post = await Post(replicas=1).begin(cluster)
    post.failing |= {"bob", "eve"}
    await post.send(*[("bob", 0)] * 10, *[("eve", 0)] * 990)
    with pytest.raises(CallError, match="990 are sent calls that wait for walls:add of key 'eve'"):
        await post.send(("carl", 1))


@RECEIVERS
async def test_a_full_key_receives_calls_that_send_and_remind_and_renews_its_reminders(cluster, promise):
    post = Post(replicas=1)

    @post.app.on("answer", cancellable=promise.get("once"), **promise)
    async def answer(request: Request) -> None:
        await post.senders.of(request).send(post.add, "bob", 1)
        await post.senders.of(request).remind("ring", after=600)

    @post.app.on("ask", once=True, cancellable=True)
    async def ask(request: Request) -> None:
        await post.senders.of(request).send(answer, "ada")

    await post.begin(cluster)
    post.hanging.add("eve")
    await post.send(*[("eve", 0)] * 1_000)
    await post.node.call(ask, "carl")
    assert await post.wall("bob") == [1]
    await post.run(lambda own: own.remind("ring", after=0))
    with pytest.raises(CallError, match="at most 1000"):
        await post.send(("bob", 2))
    await trio.sleep(1)
    assert len(post.reminded) == 1


@PLACES
async def test_only_the_first_call_of_a_line_is_counted_by_the_commit_that_stores_it(cluster, place):
    post, writes = await Post(**place).begin(cluster), []

    async def note_writes(own):
        writes.append(own.checkpoints)

    await post.send(("bob", 1))
    for _ in range(2):
        await trio.sleep(1)
        await post.run(note_writes, "plain")
        await post.send(("bob", 1))
    assert writes[1] - writes[0] == 2, "one write stores the call, and one removes it"
    post.hanging.add("eve")
    await post.send(("eve", 1), ("eve", 2))
    await trio.sleep(1)
    owner = post.node.peer(cluster.owner_of("ada", service=post.app).name)
    [group] = (
        await owner.call(builtin_api.count_due, None, "senders", after=b"" if "durable" in place else None)
    ).groups
    assert (group.due, group.begun) == (2, 1)


@RECEIVERS
async def test_a_result_that_fits_no_message_is_dropped_at_the_first_attempt(cluster, promise):
    post = Post()

    @post.walls.on("print", **promise)
    async def print_all(request: Request) -> bytes:
        return bytes(2 * Limits().message)

    async def action(own):
        await own.send(print_all, "bob")
        await own.send(post.add, "bob", 1)

    await post.begin(cluster)
    await post.run(action)
    assert await post.wall("bob", after=0.5) == [1]


async def test_a_backlog_shares_its_commits_and_keeps_its_order_through_a_crash(cluster, monkeypatch):
    rounds, write_round = [], Outbox._write_round
    monkeypatch.setattr(Outbox, "_write_round", lambda self: rounds.append(0) or write_round(self))
    post = await Post().begin(cluster, 2)
    await post.send(*[("bob", value) for value in range(300)])
    while len(post.begun) < 50:  # noqa: ASYNC110 - the time is simulated
        await trio.sleep(0.001)
    cluster.owner_of("ada", service=post.app).crash()
    assert await post.wall("bob", after=60) == list(range(300))
    assert len(rounds) < 100


def open_key(cluster, service, key):
    return context_of(cluster.owner_of(key, service=service)).leases[service.name, key.encode()].holder


@PLACES
async def test_only_a_durable_sender_spares_a_busy_receiver_its_table_of_answers(cluster, place):
    post = await Post(**place).begin(cluster)
    await post.send(("eve", 0), *[("bob", value) for value in range(60)])
    await cluster.settled(sent_calls=True)
    assert (len(open_key(cluster, post.walls, "bob").log.copy.answers) < 1_200) == ("durable" in place)
    assert open_key(cluster, post.walls, "eve").lease.records is None, "a rare call needs no receipt"


@pytest.mark.parametrize(
    ("receiver", "commits"), [({"once": True}, range(20, 26)), ({"idempotent": True}, [40]), ("in memory", [40])]
)
async def test_the_next_commit_removes_a_call_that_its_receiver_would_recognise(cluster, receiver, commits):
    post = Post()
    if receiver == "in memory":
        post.walls, receiver = Service("walls"), {"once": True}
        post.walls.own_keys(int, keys="eve", durable=True)  # so the service is announced as durable
        post.walls.own_keys(int, replicas=0)

    @post.walls.on("take", **receiver)
    async def take(request: Request) -> None: ...

    async def send(own):
        await own.send(take, "bob")

    post.node = await start(cluster, 1, post.app, post.walls)
    await post.run(send)
    await trio.sleep(1)
    log = open_key(cluster, post.app, "ada").log
    before = log.begun
    for _ in range(20):
        await post.run(send)
        await trio.sleep(0.05)
    await trio.sleep(0.5)
    assert log.begun - before in commits
    assert not log.copy.reminders


async def test_an_orderly_move_stores_that_a_call_has_arrived(cluster, monkeypatch):
    attempts, send = [], Batch.send
    monkeypatch.setattr(Batch, "send", lambda self, loaded: attempts.append(self) or send(self, loaded))
    monkeypatch.setattr("swimring.ownership.sent_calls.clean_up._CLEAN_UP_EVERY", 1e9)
    post = Post()
    await start(cluster, 2, post.app, post.walls)
    post.node = next(each for each in cluster.awake if each is not cluster.owner_of("ada", service=post.app)).node
    await post.send(("bob", 1))
    await trio.sleep(1)
    await cluster.owner_of("ada", service=post.app).drain()
    await cluster.settled(sent_calls=True)
    assert (await post.wall("bob", after=60), len(attempts)) == ([1], 1)


async def test_a_call_that_changed_nothing_does_not_run_again_behind_a_later_one(cluster):
    post = await Post().begin(cluster, 2)
    post.ignored.add(1)
    post.hanging.add(3)
    await post.send(*[("bob", value) for value in range(1, 41)])  # so many that the first three share a commit
    await trio.sleep(100)
    post.ignored.clear()
    post.hanging.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(post.node.call, post.add, "bob", 0)  # it makes the receiver forget its old answers
        cluster.owner_of("ada", service=post.app).crash()
    assert await post.wall("bob", after=100) == [2, 0, *range(3, 41)]


async def test_a_hung_receiver_holds_back_no_call_that_was_sent_during_a_pause(cluster):
    post = await Post().begin(cluster)
    post.hanging.add("eve")
    await post.send(("eve", 0))
    await trio.sleep(1)
    ownership = cluster.owner_of("ada", service=post.app).node._wiring.drainer.ownership
    ownership.set_reminders_paused(is_paused=True)
    await post.send(("bob", 1))
    assert await post.wall("bob") == []
    ownership.set_reminders_paused(is_paused=False)
    assert await post.wall("bob") == [1]


async def test_an_operator_sees_the_oldest_call_with_its_error_and_drops_it(cluster):
    post = await Post().begin(cluster)
    post.failing.add("bob")
    await post.send(("bob", 1), ("bob", 2))
    await trio.sleep(100)
    owner = post.node.peer(cluster.owner_of("ada", service=post.app).name)
    [group] = (await owner.call(builtin_api.count_due, None, "senders", after=b"")).groups
    assert (group.kind, group.name, group.due, round(group.oldest), group.key) == (
        "sent call",
        "walls:add",
        2,
        100,
        b"ada",
    )
    oldest, _ = (await read_key_document(owner.request, "senders", b"ada"))["reminders"]
    assert oldest["error"] == "ValueError: the wall is full"
    post.failing.clear()
    await owner.call(builtin_api.restart_key, None, "senders", b"ada", drop=(oldest["name"], oldest["id"]))
    assert await post.wall("bob") == [2]


@dataclass(frozen=True)
class Parcel:
    price: Decimal
    sent: datetime
    seats: frozenset[tuple[str, int]]
    notes: dict[int, bytes]


async def test_arguments_arrive_as_they_were_when_they_were_sent(cluster):
    post, arrived = Post(), []

    @post.walls.on("take", idempotent=True)
    async def take(request: Request, parcel: Parcel, *, times: int = 1) -> None:
        arrived.append((request.key, parcel, times))

    def parcel():
        return Parcel(Decimal("1.10"), datetime(2027, 1, 1, tzinfo=UTC), frozenset({("a", 1), ("b", 2)}), {1: b"x"})

    async def action(own):
        await own.send(take, 7, sent := parcel(), times=2)
        sent.notes.clear()

    await post.begin(cluster)
    await post.run(action)
    await trio.sleep(1)
    assert arrived == [("7", parcel(), 2)]


@pytest.mark.parametrize("once", [False, True])
async def test_a_reminder_that_is_retried_sends_once_or_is_refused(cluster, caplog, once):
    post = Post()

    @post.senders.on_reminder("pay", once=once)
    async def pay(request: Request, reminder: Reminder) -> None:
        await post.senders.of(request).send(post.add, "bob", 1)
        if reminder.attempt < 3:
            raise ConnectionError

    await post.begin(cluster)
    await post.run(lambda own: own.remind("pay", after=0))
    assert await post.wall("bob", after=20) == ([1] if once else [])
    assert ("give on_reminder once=True" in caplog.text) != once


async def test_code_without_the_turn_cannot_send(cluster):
    post = await Post(durable=True, one_at_a_time=False).begin(cluster)

    async def action(own):
        with pytest.raises(LocalProtocolError, match="turn"):
            await own.send(post.add, "bob", 1)
        async with own.turn():
            await own.send(post.add, "bob", 2)

    await post.run(action, "plain")
    assert await post.wall("bob") == [2]


@pytest.mark.parametrize("options", [{"replicas": 1, "sync": False}, {"evict": True, "forget_after": 1}])
def test_keys_that_may_lose_a_change_cannot_send(options):
    with pytest.raises(ConfigError, match="sync=False and evict=True"):
        Post(**options)


async def test_a_call_that_could_never_succeed_or_might_count_twice_is_refused():
    post = Post()
    own = post.senders.opened(0)
    with pytest.raises(InvalidRequest, match="value"):
        await own.send(post.add, "bob", "one")
    with pytest.raises(ConfigError, match="once=True or idempotent=True"):
        await own.send(post._handlers["plain"], "bob")
    with pytest.raises(ConfigError, match="sends=True"):
        await Service("other").own_keys(int, replicas=0).opened(0).send(post.add, "bob", 1)


async def test_a_call_that_a_receiver_in_memory_has_forgotten_leaves_its_line(cluster, caplog):
    post, walls = Post(), Service("memory")
    entries = walls.own_keys(list[int], replicas=0)

    @walls.on("add", once=True, cancellable=True)
    async def add(request: Request, value: int) -> list[int]:
        await trio.sleep(1)
        entries.of(request).state.append(value)
        return entries.of(request).state

    await post.begin(cluster)
    [receiver] = await cluster.start(1, walls)
    await cluster.settled()
    await post.run(lambda own: own.send(add, "bob", 1))
    await trio.sleep(0.5)
    with cluster.partition(receiver, [one for one in cluster.running if one is not receiver]):
        await post.run(lambda own: own.send(add, "bob", 2))
        for _ in range(4):
            await trio.sleep(40)
            await receiver.node.call(add, "bob", 0)
    await trio.sleep(600)
    assert [value for value in await receiver.node.call(add, "bob", 0) if value] in ([2], [1, 2])
    assert "--drop swimring.send --id" in logged(caplog, "once.uncertain")[0]


class Busy:
    """A receiver in memory whose other answers are so large that it forgets each within a few calls."""

    def __init__(self):
        self.app = app = Service("busy")
        entries = app.own_keys(list[int], replicas=1)
        self.hanging, self.failing = set(), set()

        @app.on("add", once=True, cancellable=True)
        async def add(request: Request, value: int) -> None:
            if value in self.hanging:
                await trio.sleep_forever()
            if value in self.failing:
                raise ValueError
            entries.of(request).state.append(value)

        @app.on("report", once=True)
        async def report(request: Request) -> tuple[list[int], bytes]:
            return entries.of(request).state, bytes(40_000)

        self.add, self._report = add, report

    async def interrupt(self, cluster, at):
        """Send 40 calls, and crash the sender in its first batch, while the call with the value ``at`` runs."""
        self.post = post = await Post().begin(cluster, 2)
        await start(cluster, 3, self.app)
        self.hanging.add(at)

        async def action(own):
            for value in range(40):
                await own.send(self.add, "bob", value)

        await post.run(action)
        await trio.sleep(1)
        cluster.owner_of("ada", service=post.app).crash()
        self.hanging.clear()

    async def flood(self):
        for _ in range(2):
            reports = await self.post.node.at_once(3).for_each(
                range(3), lambda _: self.post.node.call(self._report, "bob")
            )
        return reports[0][0]


@pytest.mark.parametrize("moves", [False, True])
async def test_a_busy_receiver_in_memory_tells_a_repeated_call_from_one_that_was_not_made(cluster, caplog, moves):
    busy = Busy()
    await busy.interrupt(cluster, at=2)
    assert await busy.flood() == [0, 1]
    if moves:
        await cluster.owner_of("bob", service=busy.app).drain()
    await cluster.settled(sent_calls=True)
    assert (await busy.flood(), logged(caplog, "once.uncertain")) == (list(range(40)), [])


async def test_a_call_is_not_guessed_when_its_receiver_has_forgotten_it(cluster, caplog):
    busy = Busy()
    await busy.interrupt(cluster, at=2)
    for sender in cluster.running:
        sender.node._wiring.drainer.ownership.set_reminders_paused(is_paused=True)
    await trio.sleep(70)
    await busy.flood()
    for sender in cluster.running:
        sender.node._wiring.drainer.ownership.set_reminders_paused(is_paused=False)
    await trio.sleep(30)
    arrived = await busy.flood()
    assert arrived == sorted(set(arrived))
    assert arrived[-1] == 39
    assert "cannot tell whether it has run" in logged(caplog, "once.uncertain")[0]


@pytest.mark.parametrize("end", ["drain", "crash"])
async def test_a_backlog_for_a_slow_receiver_in_memory_arrives_after_its_sender_has_moved(cluster, end):
    post, app = Post(), Service("slow")
    entries = app.own_keys(list[int], replicas=1)

    @app.on("add", once=True, cancellable=True)
    async def add(request: Request, value: int) -> list[int]:
        await trio.sleep(10)
        entries.of(request).state.append(value)
        return entries.of(request).state

    async def action(own):
        for value in range(80):
            await own.send(add, "bob", value)

    await post.begin(cluster, 2)
    await start(cluster, 1, app)
    await post.run(action)
    await trio.sleep(85)
    sender = cluster.owner_of("ada", service=post.app)
    sender.crash() if end == "crash" else await sender.drain()
    await trio.sleep(800)
    assert await post.node.call(add, "bob", 80) == list(range(81))


async def test_a_failure_of_the_handler_ends_the_doubt_that_a_crash_has_left(cluster):
    busy = Busy()
    await busy.interrupt(cluster, at=4)  # the last one of its batch
    busy.failing.add(4)
    await trio.sleep(70)
    await busy.flood()
    busy.failing.clear()
    await cluster.settled(sent_calls=True)
    assert await busy.flood() == list(range(40))


async def test_the_ends_of_many_lines_share_their_commits(cluster, monkeypatch):
    post, looked_at, write_round = Post(), [], Outbox._write_round

    def count_round(outbox):
        looked_at[-1] += len(outbox._key.log.reminders)
        return write_round(outbox)

    @post.walls.on("take", idempotent=True)
    async def take(request: Request, seconds: float) -> None:
        await trio.sleep(seconds)

    async def action(own):
        for number in range(count):
            await own.send(take, number, number / 100)

    monkeypatch.setattr(Outbox, "_write_round", count_round)
    await post.begin(cluster)
    for count in 50, 500:  # noqa: B007 - `action` reads it
        looked_at.append(0)
        await post.run(action)
        await cluster.settled(sent_calls=True)
    assert looked_at[1] < 12 * looked_at[0]


async def test_a_line_does_not_wait_for_the_ends_of_others(cluster):
    post = await Post().begin(cluster)
    post.hanging |= {f"eve {number}" for number in range(100)}
    await post.send(*[(key, 0) for key in sorted(post.hanging)], *[("bob", value) for value in range(100)])
    assert await post.wall("bob", after=2) == list(range(100))


async def test_a_write_that_fits_no_message_fails_and_leaves_the_key_usable(cluster):
    post = Post(replicas=1)

    @post.walls.on("take", idempotent=True)
    async def take(request: Request, load: bytes) -> None:
        pass

    await post.begin(cluster, 2, limits=Limits(message=64 * 1024))
    with trio.fail_after(30), pytest.raises(CallError, match="fits into no message"):
        await post.run(lambda own: own.send(take, "bob", bytes(100_000)))
    await post.send(("bob", 1))
    assert await post.wall("bob") == [1]


@PLACES
@pytest.mark.parametrize("event", ["crash", "join"])
async def test_a_test_can_wait_for_the_calls_of_a_key_that_moves(cluster, place, event):
    post = await Post(**place).begin(cluster, 2)
    post.failing.add("bob")
    await post.send(("bob", 1))
    await trio.sleep(20)
    post.failing.clear()
    if event == "crash":
        cluster.owner_of("ada", service=post.app).crash()
    else:
        await cluster.start(1, post.app, weight=100)
    await cluster.settled(sent_calls=True)
    assert await post.wall("bob", after=0) == [1]


async def test_a_test_that_waits_in_vain_names_the_call(cluster):
    post = await Post().begin(cluster)
    post.failing.add("bob")
    await post.send(("bob", 1))
    with pytest.raises(AssertionError, match="1 of walls:add, the oldest from key 'ada'"):
        await cluster.settled(sent_calls=True)


# ------------------------------------------------------------------------------------------- the messages of reminders


def indexed_pages():
    store, indexed = KeyValue("pages", str, durable=True), []

    @store.on("write", once=True, cancellable=True)
    async def write(request: Request, texts: list[str]) -> None:
        await store.of(request).put("text")
        for text in texts:
            await store.slots.of(request).remind("index", after=0, data=text)

    @store.slots.on_reminder("index", shared=True)
    async def index(request: Request, reminder: Reminder[str]) -> None:
        await trio.sleep(1)
        if reminder.data == "close":
            await store.delete(request.node, request.key)
        elif reminder.data == "bad" or (reminder.data == "slow" and reminder.attempt < 3):
            raise ConnectionError
        indexed.append(reminder.data)

    return store, write, indexed


async def test_messages_keep_their_order_after_a_failure_and_one_may_delete_its_key(cluster):
    store, write, indexed = indexed_pages()
    node = await start(cluster, 1, store)
    await node.call(write, "home", ["slow", "quick", "close", "close"])
    await trio.sleep(30)
    assert (indexed, await store.get(node, "home")) == (["slow", "quick", "close"], None)


async def test_messages_that_a_failing_one_holds_back_are_logged(cluster, caplog):
    store, write, indexed = indexed_pages()
    node = await start(cluster, 1, store)
    await node.call(write, "home", ["bad", "quick"])
    await trio.sleep(60)
    assert indexed == []
    assert "--drop index --id" in logged(caplog, "reminder.holding")[0]


async def test_a_deletion_drops_messages_only_if_it_says_so(cluster):
    store, write, indexed = indexed_pages()
    node = await start(cluster, 1, store)
    await node.call(write, "home", ["slow", "quick"])
    with pytest.raises(CallError, match="drop_messages=True"):
        await store.delete(node, "home")
    assert await store.get(node, "home") == "text"
    assert await store.delete(node, "home", drop_messages=True)
    await trio.sleep(30)
    assert indexed == []


async def test_a_deletion_by_another_caller_does_not_drop_the_running_message(cluster):
    store, write, indexed = indexed_pages()
    node = await start(cluster, 1, store)
    await node.call(write, "home", ["slow"])
    await trio.sleep(0.5)
    with pytest.raises(CallError, match="drop_messages=True"):
        await store.delete(node, "home")
    await trio.sleep(30)
    assert (indexed, await store.delete(node, "home")) == (["slow"], True)


async def test_a_reminder_without_an_id_does_not_replace_other_data(cluster):
    post = await Post().begin(cluster)

    async def action(own):
        await own.remind("ring", after=5, data=1)
        await own.remind("ring", after=6, data=1)
        with suppress(ConfigError):
            await own.remind("ring", after=60, data=2)

    await post.run(action)
    await trio.sleep(7)
    assert len(post.reminded) == 1
