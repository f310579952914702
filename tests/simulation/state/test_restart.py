"""An operator sees what hangs in a key, and ends it: the nodes' side of ``swimring calls`` and ``state restart``."""

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

from swimring import CallError, DeadlineExceeded, InvalidRequest, Reminder, Request, Service
from swimring.codec import encode
from swimring.observe.metrics import Metrics
from swimring.recipes import WorkflowRun, Workflows
from swimring.service import builtin_api
from swimring.state import StoredReminder, read_reminders
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.access.access_teams import logged
from tests.support.state.rolls import restart_with

both = pytest.mark.parametrize("durable", [False, True], ids=["in memory", "durable"])


class Shop:
    def __init__(self, **options):
        self.app = app = Service("shop")
        self.keys = keys = app.own_keys(int, **{"replicas": 0} | options)
        self.wallets = Service("wallets")
        wallets = self.wallets.own_keys(int, replicas=0)
        self.hung, self.mailed = [], []
        self.thread_ended = trio.Event()

        @self.wallets.on("debit", once=True)
        async def debit(request: Request, cents: int) -> int:
            wallets.of(request).state += cents
            return wallets.of(request).state

        @app.on("add", once=True, cancellable=True)
        async def add(request: Request, takes: float = 0) -> int:
            await trio.sleep(takes)
            keys.of(request).state += 1
            return keys.of(request).state

        @app.on("hang", once=True, cancellable=True)
        async def hang(request: Request, shielded_for: float = 0) -> None:
            self.hung.append(request.key)
            keys.of(request).state += 100
            with trio.CancelScope(shield=bool(shielded_for)):
                await trio.sleep(shielded_for or float("inf"))

        @app.on("watch", idempotent=True)
        async def watch(request: Request) -> AsyncIterator[int]:
            async for value in keys.of(request).changes():
                yield value

        @app.on("silent", idempotent=True)
        async def silent(request: Request) -> AsyncIterator[int]:
            yield 0
            await trio.sleep_forever()

        @keys.on_reminder("pay", once=False)
        async def pay(request: Request, reminder: Reminder) -> None:
            self.hung.append(trio.current_time())
            await request.node.call(debit, "ada", 100)
            if reminder.attempt == 1:
                await trio.sleep_forever()

        @keys.on_reminder("print", once=False)
        async def print_(request: Request, reminder: Reminder) -> None:
            self.hung.append(reminder.attempt)
            keys.of(request).state += 10 * reminder.attempt
            if reminder.attempt == 1:
                with trio.CancelScope(shield=True, relative_deadline=100):  # as `to_thread.run_sync` waits
                    await self.thread_ended.wait()

        @keys.on_reminder("mail", once=False)
        async def mail(request: Request, reminder: Reminder) -> None:
            self.mailed.append(reminder.id)

        self.debit, self.add, self.hang, self.watch, self.silent = debit, add, hang, watch, silent

    def simulate(self, scenario, seed, *more):
        async def run():
            async with open_sim_cluster() as self.cluster, trio.open_nursery() as self.nursery:
                await self.cluster.start(2, self.app, self.wallets, *more)
                (outside,) = await self.cluster.start(1, Service("other"))
                await self.cluster.settled()
                self.node = outside.node
                await scenario(self)
                self.nursery.cancel_scope.cancel()

        run_simulation(run, seed=seed)

    async def begin(self, endpoint, key="k", **fields):
        """Make a call in the background; return the list that gets its outcome."""
        outcome = []

        async def call():
            try:
                outcome.append(await self.node.call(endpoint, key, **fields))
            except CallError as error:
                outcome.append(error)

        self.nursery.start_soon(call)
        await trio.sleep(0.1)
        return outcome

    async def restart(self, **options):
        return await self.node.call(builtin_api.restart_key, None, "shop", b"k", **options)

    async def store(self, *reminders):
        wire = [StoredReminder(due=0, **one).to_wire(now=0) for one in reminders]
        await self.node.call(builtin_api.write_state, None, "shop", b"k", state=encode(0), reminders=wire, replace=True)
        await self.node.call(self.add, "k")

    async def reminders(self):
        stored = await self.node.call(builtin_api.read_key, None, "shop", b"k", with_starts=True)
        return () if stored is None else read_reminders(stored.reminders, now=0)

    async def report(self, part, **of):
        peers = [self.node.peer(one.name) for one in self.cluster.running]
        return [
            row for one in peers for row in (await one.call(builtin_api.statistics, None, about=[part], of=of))[part]
        ]


async def frees_a_key(shop):
    hung = await shop.begin(shop.hang)
    waiting = [await shop.begin(shop.add, takes=3) for _ in range(3)]
    await shop.restart()
    await trio.sleep(12)
    assert shop.hung == ["k"]
    assert (type(hung[0]), hung[0].maybe_executed, "restarted" in hung[0].reason) == (DeadlineExceeded, True, True)
    assert sorted(waiting) == [[1], [2], [3]]


async def pauses_a_reminder(shop):
    shop.nursery.start_soon(shop.store, {"name": "pay"})
    await trio.sleep(150)
    assert await shop.node.call(shop.debit, "ada", 1) == 101  # the wallet forgets its first answer
    await shop.restart()
    restarted = trio.current_time()
    assert [(one.failures, one.lost) for one in await shop.reminders()] == [(1, 0)]
    await trio.sleep(5)
    assert 0.8 < shop.hung[1] - restarted < 2
    assert await shop.reminders() == ()
    assert await shop.node.call(shop.debit, "ada", 1) == 102


async def spares_calls_that_arrive_meanwhile(shop):
    shop.nursery.start_soon(shop.store, {"name": "pay"})
    await trio.sleep(15)
    outcomes = []

    async def call():
        with suppress(DeadlineExceeded):
            outcomes.append(await shop.node.call(shop.add, "k", takes=1.5))

    shop.nursery.start_soon(shop.restart)
    await trio.sleep(0.99)
    for _ in range(40):
        shop.nursery.start_soon(call)
        await trio.sleep(0.001)
    await trio.sleep(70)
    assert len(outcomes) == 40


@both
@pytest.mark.parametrize("scenario", [frees_a_key, pauses_a_reminder, spares_calls_that_arrive_meanwhile])
def test_a_restart(scenario, durable, seed):
    Shop(durable=durable).simulate(scenario, seed)


@both
def test_a_call_may_end_within_the_budget_and_one_that_resists_is_not_repeated(durable, seed):
    async def scenario(shop):
        slow = await shop.begin(shop.add, takes=4)
        await shop.restart()
        resisting = await shop.begin(shop.hang, shielded_for=20)
        await shop.restart()
        assert (slow, await shop.node.call(shop.add, "k"), resisting) == ([1], 2, [])
        await trio.sleep(20)
        assert (type(resisting[0]), shop.hung, await shop.node.call(shop.add, "k")) == (DeadlineExceeded, ["k"], 3)

    Shop(durable=durable, budget=5).simulate(scenario, seed)


@both
def test_reminders_go_on_beside_one_that_cannot_be_cancelled_and_its_late_end_stores_nothing(durable, seed):
    async def scenario(shop):
        shop.nursery.start_soon(shop.store, {"name": "print"}, {"name": "mail", "id": "7"})
        await trio.sleep(15)
        await shop.restart()
        await trio.sleep(3)
        assert (shop.hung, shop.mailed) == ([1, 2], ["7"])
        shop.thread_ended.set()
        await trio.sleep(3)
        assert (await shop.node.call(shop.add, "k"), await shop.reminders()) == (22, ())

    Shop(durable=durable, reminders_at_once=1).simulate(scenario, seed)


@both
def test_calls_go_on_beside_an_initial_that_cannot_be_cancelled(durable, seed):
    delays = [0, 20]

    async def initial(key: str) -> int:
        with trio.CancelScope(shield=True):
            await trio.sleep(delay := delays.pop())
        return delay

    async def scenario(shop):
        waiting = await shop.begin(shop.add)
        await shop.restart()
        await trio.sleep(1)
        assert waiting == [1]
        await trio.sleep(20)
        assert await shop.node.call(shop.add, "k") == 2

    Shop(durable=durable, initial=initial).simulate(scenario, seed)


def test_an_export_reads_a_key_while_it_is_restarted():
    async def scenario(shop):
        shop.nursery.start_soon(shop.store, {"name": "pay"})
        await trio.sleep(15)
        await shop.begin(shop.add)
        shop.nursery.start_soon(shop.restart)
        await trio.sleep(0.99)
        with trio.fail_after(5):
            async with trio.open_nursery() as readers:
                for _ in range(40):
                    readers.start_soon(shop.reminders)
                    await trio.sleep(0.001)

    for seed in range(4):
        Shop(durable=True).simulate(scenario, seed)


@both
def test_a_follower_of_changes_goes_on_and_a_hung_stream_ends(durable, seed):
    async def scenario(shop):
        await shop.node.call(shop.add, "k")
        async with shop.node.follow(shop.watch, "k") as values:
            assert await anext(values) == 1
            async with shop.node.follow(shop.silent, "k") as items:
                await anext(items)
                assert "silent" in (await shop.report("running"))[-1]["where"][-1]
                await shop.restart()
                with pytest.raises(DeadlineExceeded, match="restarted"):
                    await anext(items)
            await shop.node.call(shop.add, "k")
            assert await anext(values) == 2 or await anext(values) == 2

    Shop(durable=durable).simulate(scenario, seed)


@both
def test_parked_reminders_are_listed_and_run_only_if_asked_for(durable, seed):
    async def scenario(shop):
        counts = {"of 0.5": 3, "given up": 7, "harmful": 7}
        await shop.store(
            *({"name": "mail", "id": id_, "lost": lost, "is_parked": True} for id_, lost in counts.items())
        )
        assert await shop.restart() == (0, 0, 3, False)
        await trio.sleep(15)
        listed = await shop.report("parked_reminders", ns="shop", key="k")
        assert ([(row["id"], row["next_in"]) for row in listed], shop.mailed) == ([(id_, None) for id_ in counts], [])
        assert await shop.report("parked_reminders", key="another") == []
        assert await shop.restart(parked=True, drop=("mail", "harmful")) == (2, 1, 0, False)
        await trio.sleep(2)
        assert (shop.mailed, await shop.reminders()) == (["of 0.5", "given up"], ())

    Shop(durable=durable).simulate(scenario, seed)


@both
def test_a_mistyped_key_or_reminder_cancels_nothing_and_a_hung_reminder_can_be_dropped(durable, seed):
    async def scenario(shop):
        with pytest.raises(InvalidRequest, match="has no state"):
            await shop.restart()
        shop.nursery.start_soon(shop.store, {"name": "pay", "id": "7"})
        await trio.sleep(15)
        for wrong in [("pay", ""), ("pya", "7"), ("swimring.records", "")]:
            with pytest.raises(InvalidRequest, match="has no reminder"):
                await shop.restart(drop=wrong)
        assert [one.failures for one in await shop.reminders()] == [0]
        assert (await shop.restart(drop=("pay", "7"))).dropped == 1
        shop.cluster.owner_of("k", service="shop").crash()
        await trio.sleep(45)
        assert (len(shop.hung), await shop.reminders()) == (1, ())

    Shop(durable=durable).simulate(scenario, seed)


@both
@pytest.mark.parametrize("removed", ["the workflow", "started_by"])
def test_the_requested_run_of_a_deleted_key_is_dropped_after_its_workflow_was_removed(durable, removed, seed):
    first, later = Shop(durable=durable), Shop(durable=durable)
    letters = Workflows("letters")  # no node offers it, so the run cannot begin
    letters.started_by(first.keys)
    if removed == "the workflow":
        Workflows("letters").started_by(later.keys)

    @letters.workflow("farewell")
    async def farewell(run: WorkflowRun) -> None: ...

    @first.app.on("leave", once=True, cancellable=True)
    async def leave(request: Request) -> None:
        await farewell.start(first.keys.of(request), "ada")
        await first.keys.of(request).delete()

    async def scenario(shop):
        await shop.node.call(leave, "k")
        (start,) = await shop.reminders()
        for one in shop.cluster.running[:2]:
            await restart_with(one, later.app)
            await shop.cluster.settled()
        assert (await shop.restart(drop=(start.name, start.id))).dropped == 1
        assert await shop.node.call(builtin_api.read_key, None, "shop", b"k", with_starts=True) is None

    first.simulate(scenario, seed)


async def test_the_reminder_of_a_run_is_not_dropped_and_a_restart_lets_the_run_finish(cluster):
    letters = Workflows("letters")

    @letters.workflow("wait")
    async def wait(run: WorkflowRun) -> int:
        await run.sleep(20)
        return 7

    (one,) = await cluster.start(1, letters)
    await wait.start(one.node, "r")
    await trio.sleep(1)
    with pytest.raises(InvalidRequest, match="belongs to a recipe"):
        await one.node.call(builtin_api.restart_key, None, "letters", b"r", drop=("run", ""))
    await one.node.call(builtin_api.restart_key, None, "letters", b"r")
    assert await wait.result(one.node, "r") == 7


@pytest.mark.parametrize("one_at_a_time", [True, False])
def test_the_report_of_calls_is_filtered_before_it_is_cut_and_has_the_line(one_at_a_time):
    async def scenario(shop):
        for number in range(300):
            shop.nursery.start_soon(shop.node.call, shop.hang, number)
        await trio.sleep(1)
        await shop.begin(shop.hang, b"last")
        assert len(await shop.report("running")) == 200
        assert await shop.report("running", ns="wallets") == []
        (row,) = await shop.report("running", ns="shop", key="last")
        assert "hang (test_restart.py:" in row["where"][-1]

    Shop(one_at_a_time=one_at_a_time).simulate(scenario, 1)


def test_the_gauge_has_the_age_of_a_turn_without_waiters_and_not_that_of_a_busy_key(seed):
    async def scenario(shop):
        metrics = Metrics()
        metrics.watch(shop.cluster.owner_of("k", service="shop").node)

        def age(service="shop"):
            return float(
                metrics.text().decode().split(f'swimring_oldest_turn_seconds{{service="{service}"}}')[1].split()[0]
            )

        for _ in range(20):
            await shop.begin(shop.add, takes=2)
        await trio.sleep(35)
        assert age() <= 2
        await trio.sleep(10)
        await shop.begin(shop.hang)
        await trio.sleep(100)
        assert (85 < age() < 101, age("wallets")) == (True, 0)
        await shop.restart()
        assert age() == 0

    Shop().simulate(scenario, seed)


def test_the_log_has_the_command_for_each_kind_of_stuck_work(caplog):
    async def scenario(shop):
        await shop.store({"name": "old mail", "id": "-a"}, {"name": "mail", "lost": 3, "attempt": 3})
        await shop.begin(shop.hang, "a b")
        await shop.begin(shop.add, "a b")
        await trio.sleep(5)
        assert 100 < (await shop.report("parked_reminders"))[0]["next_in"] < 300

    Shop().simulate(scenario, 1)
    assert logged(caplog, "reminder.unknown")[0].endswith(r"""state restart shop k --drop 'old mail' --id '"\x2da"'""")
    assert logged(caplog, "reminder.parked")[0].endswith(": swimring state restart shop k --parked")
    assert logged(caplog, "turn.slow")[0].endswith(": swimring state restart shop 'a b'")


@pytest.mark.slow
def test_the_log_names_a_restarted_key_as_the_command_does(caplog):
    Shop().simulate(frees_a_key, 0)
    assert "shop k was restarted" in caplog.text
