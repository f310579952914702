"""Whole programs for half-done work, clocks, locks and pollers: each with a bug, and sound ones that resemble it."""

# ruff: noqa: TID251 - these are programs as users write them
import time
from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from swimring import CallError, NodeView, Request, Service
from swimring.recipes import Locks, Topics, WorkflowRun, Workflows
from swimring.testing import Deadlock, open_sim_cluster, run_simulation
from swimring.testing.exploration.search import runs
from swimring.testing.exploration.search.faults import PointFault
from swimring.testing.exploration.search.kinds import agenda_for
from tests.support.suite.explorations import explore, script_of, start, summary_of, verdict_of

slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    """Idle seconds are most of the cost of these tests."""
    trial_of = runs.Trial.of
    monkeypatch.setattr(runs, "HANGS_AFTER", 10)
    monkeypatch.setattr(runs, "LEASES_END_WITHIN", 0.3)
    monkeypatch.setattr(runs, "USUALLY_RECOVERS_WITHIN", 0.2)
    monkeypatch.setattr(runs.Trial, "of", lambda *given: replace(trial_of(*given), recovers_within=0.3))


def faults_of(test, kind):
    agenda = agenda_for(replace(script_of(test), has_several_nodes=True))
    faults = [str(*agenda.pop()) for _ in range(len(agenda))]
    return [fault for fault in faults if fault.startswith(kind)]


# ------------------------------------------------------------------------------------------------------------ fallbacks


def lending(*, puts_back=False):
    desk, shelf = Service("desk"), Service("shelf")
    loans = desk.own_keys(bool, durable=True)
    taken = shelf.own_keys(bool, durable=True)

    @shelf.on("set", idempotent=True)
    async def set_out(request: Request, *, is_out: bool) -> None:
        taken.of(request).state = is_out

    @shelf.on("is_out", idempotent=True)
    async def is_out(request: Request) -> bool:
        return taken.of(request).state

    @desk.on("borrow", once=True, cancellable=True)
    async def borrow(request: Request) -> str:
        try:
            await request.node.call(set_out, "emma", is_out=True)
        except CallError:
            if puts_back:
                await request.node.call(set_out, "emma", is_out=False)
            return "sorry"
        loans.of(request).state = True
        return "enjoy"

    @desk.on("has_book", idempotent=True)
    async def has_book(request: Request) -> bool:
        return loans.of(request).state

    async def test(cluster):
        node = await start(cluster, desk, shelf)
        assert await node.call(borrow, "ada") == "enjoy"
        assert await node.call(has_book, "ada")
        assert await node.call(is_out, "emma")

    return test


@pytest.mark.slow
def test_half_done():
    summary = summary_of(lending(), only="lose at the reply of shelf")
    assert "warns with a lost connection at the reply of shelf set" in summary
    assert "half done: some later answers" in summary
    assert "swimring_accept" not in summary


@pytest.mark.slow
@slow
def test_a_refused_call_leads_to_the_lost_reply_which_fails_a_strict_search():
    search = explore(lending(), 1, only="refuse", is_strict=True)
    assert search.summary()[0].startswith("fails with a lost connection at the reply of shelf set")
    assert search.explanation[-1].startswith("half done")


@pytest.mark.slow
@slow
def test_a_fallback_that_undoes_the_call_is_not_half_done():
    summary = summary_of(lending(puts_back=True), only="refuse")
    assert "warns with Unreachable" in summary
    assert summary.endswith('swimring_accept("shelf set")')


@pytest.mark.slow
@slow
def test_an_accepted_name_says_that_it_hides_a_lost_reply():
    assert "trials left out); 1 with a lost reply" in summary_of(lending(), only="refuse", accepted=["shelf"])


def checking_out(fallback, allowed, *, refunds=False):
    """Return a test that allows some pairs of an order's status and its charge."""
    shop, bank = Service("shop"), Service("bank")
    charges = bank.own_keys(int, durable=True)

    @bank.on("charge", idempotent=True)
    async def charge(request: Request, cents: int) -> None:
        charges.of(request).state = cents

    @bank.on("charged", idempotent=True)
    async def charged(request: Request) -> int:
        return charges.of(request).state

    @shop.on("order", idempotent=True)
    async def order(request: Request) -> str:
        try:
            await request.node.call(charge, "ada", 5)
        except CallError as error:
            if refunds:
                await request.node.call(charge, "ada", 0)
            return fallback(error)
        return "paid"

    async def test(cluster):
        node = await start(cluster, shop, bank)
        assert (await node.call(order, "ada"), await node.call(charged, "ada")) in [("paid", 5), *allowed]

    return test


@pytest.mark.slow
def test_denied_effect():
    search = explore(checking_out(lambda _: "failed", [("failed", 0)]), 1, only="lose at the reply of bank")
    assert search.summary()[0].startswith("fails with a lost connection at the reply of bank charge")
    assert "as if the call had been refused, but the call has run" in search.explanation[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("test", "verdict"),
    [
        (checking_out(lambda _: "failed", [("failed", 0)], refunds=True), "1 of 1 faults survived"),
        (checking_out(lambda _: "pending", [("pending", 0), ("pending", 5)]), "1 of 1 faults survived"),
        (checking_out(lambda _: "pending", []), "warns with"),
        (checking_out(lambda error: "unknown" if error.maybe_executed else "failed", [("failed", 0)]), "warns with"),
    ],
    ids=["undone", "allowed by the test", "a test without fallbacks", "told apart from a refusal"],
)
def test_a_sound_answer_to_a_lost_reply_fails_no_test(test, verdict):
    search = explore(test, 1, only="lose at the reply of bank")
    assert search.failure is None
    assert verdict in "\n".join(search.summary())


def quoting(fallback):
    """Return a test of a shop that gives its pricing a second."""
    shop, pricing = Service("shop"), Service("pricing")
    quotes = []

    @pricing.on("price", idempotent=True)
    async def price(request: Request) -> int:
        await trio.sleep(0.01)
        return 7

    @shop.on("quote", idempotent=True)
    async def quote(request: Request) -> int:
        with suppress(CallError), trio.move_on_after(1):
            quotes.append(await request.node.call(price, None))
            return 7
        quotes.append(10)
        return fallback

    @shop.on("billed", idempotent=True)
    async def billed(request: Request) -> int:
        return quotes[-1]

    async def test(cluster):
        quotes.clear()
        await cluster.start(1, pricing)
        node = await start(cluster, shop)
        assert await node.call(quote, None) == 7
        assert await node.call(billed, None) == 7

    return test


@pytest.mark.slow
def test_paused_callee():
    search = explore(quoting(fallback=10), 1, only="pause at price")
    assert search.failure is None
    assert next(search.notes()).startswith("warns with a pause at")


@pytest.mark.slow
@slow
def test_a_fallback_after_a_pause_fails_if_the_caller_is_not_told():
    assert summary_of(quoting(fallback=7), only="pause at price").startswith("fails with a pause")


# --------------------------------------------------------------------------------------------------------------- clocks


def with_handler(body, check, *, nodes=2):
    app = Service("app")

    @app.on("act", idempotent=True)
    async def act(request: Request) -> float:
        return await body(request.key)

    async def test(cluster):
        node = await start(cluster, app, count=nodes)
        await check(lambda key: node.call(act, key))

    return test


async def stamp(_key):
    return time.time()


@pytest.mark.slow
def test_clock_behind():
    async def check(act):
        assert await act("ada") < await act("bob")

    search = explore(with_handler(stamp, check), 2, only="skew")
    assert search.failure is None
    assert next(search.notes()).startswith("warns with a wall clock that is a little behind at test_")


@pytest.mark.slow
@slow
def test_a_duration_by_the_wall_clock_survives_a_clock_that_is_behind():
    async def measure(_key):
        began = time.time()
        await trio.sleep(0.1)
        return time.time() - began

    async def check(act):
        assert [await act("ada"), await act("bob")] == pytest.approx([0.1, 0.1], abs=1e-4)

    test = with_handler(measure, check)
    assert faults_of(test, "skew") == ["skew at the clock of measure+1 #1"]
    assert "1 of 1 extra faults survived" in summary_of(test, 2, only="skew", is_strict=True)


@pytest.mark.slow
@slow
def test_a_stopwatch_that_runs_from_one_call_to_another_survives_a_clock_that_is_behind():
    starts = {}

    async def lap(key):
        now = time.time()
        return now - starts.setdefault(key, now)

    async def check(act):
        starts.clear()
        await act("ada")
        await act("bob")
        await trio.sleep(0.2)
        assert await act("ada") >= 0.2

    assert "1 of 1 extra faults survived" in summary_of(with_handler(lap, check), 8, only="skew", is_strict=True)


@pytest.mark.slow
@slow
def test_a_duration_that_a_child_task_ends_survives_a_clock_that_is_behind():
    app = Service("crawler")

    @app.on("fetch", idempotent=True)
    async def fetch(request: Request) -> float:
        stamp = time.time()
        await trio.sleep(0.1)
        return stamp

    @app.on("crawl", idempotent=True)
    async def crawl(request: Request) -> list[float]:
        began = time.time()
        durations = []

        async def measure():
            await request.node.call(fetch, "page")
            durations.append(time.time() - began)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(measure)
        return durations

    async def test(cluster):
        node = await start(cluster, app, count=2)
        assert min(await node.call(crawl, "site")) >= 0.099

    assert "1 of 1 extra faults survived" in summary_of(test, 8, only="skew", is_strict=True)


@pytest.mark.slow
@slow
def test_a_time_to_live_by_the_wall_clock_survives_a_clock_that_is_behind():
    ends = {}

    async def time_left(key):
        now = time.time()
        return ends.setdefault(key, now + 2) - now

    async def check(act):
        ends.clear()
        await act("ada")
        await act("bob")
        await trio.sleep(1.9)
        assert min(await act("ada"), await act("bob")) > 0
        await trio.sleep(0.2)
        assert max(await act("ada"), await act("bob")) < 0

    assert "2 of 2 extra faults survived" in summary_of(with_handler(time_left, check), 8, only="skew", is_strict=True)


@pytest.mark.slow
@slow
def test_no_clock_is_behind_after_a_sleep_or_after_a_read_of_the_test():
    async def check(act):
        await act("ada")
        await trio.sleep(0.1)
        await act("ada")
        await trio.sleep(1)
        await act("bob")
        before = time.time()
        assert before <= await act("eve")

    assert faults_of(with_handler(stamp, check), "skew") == []


# ---------------------------------------------------------------------------------------------------------------- locks


def office(*second_order):
    app, devices = Service("office"), Locks("devices", durable=True)

    @app.on("use", idempotent=True)
    async def use(request: Request, first: str, second: str) -> None:
        async with devices.hold(request.node, first), devices.hold(request.node, second):
            pass

    async def test(cluster):
        node = await start(cluster, app, devices)
        await node.call(use, "ada", "scanner", "printer")
        await node.call(use, "bob", *second_order)

    return test


BETWEEN_LOCKS = "overlap at the call of devices swimring.take from use+2 #2 with call 2"


@pytest.mark.slow
def test_opposite_locks():
    summary = summary_of(office("printer", "scanner"), only=BETWEEN_LOCKS)
    assert summary.startswith("fails with an overlap of two calls at the call of devices swimring.take")
    assert "the two calls wait for each other" in summary


@pytest.mark.slow
@slow
def test_locks_in_one_order_survive_an_overlap_between_them():
    assert summary_of(office("scanner", "printer"), only=BETWEEN_LOCKS).startswith("1 of 1 faults survived")


@pytest.mark.slow
@slow
def test_two_calls_that_hang_do_not_fail_if_the_reverse_order_hangs_too():
    async def test(cluster):
        app = Service("door")
        turn = trio.Lock()
        is_open = trio.Event()

        @app.on("open")
        async def open_door(request: Request) -> None:
            await trio.sleep(0.01)
            async with turn:
                is_open.set()

        @app.on("enter")
        async def enter(request: Request) -> None:
            async with turn:
                await is_open.wait()

        node = await start(cluster, app)
        await node.call(open_door, None)
        await node.call(enter, None)

    search = explore(test, 1, only="overlap at open_door+2 #1 with call 2")
    assert (search.failure, search.search.extra_tried) == (None, 1)


# -------------------------------------------------------------------------------------------------------------- pollers


def uploading(is_spared):
    """Return a test of uploads whose sweeper deletes each unlinked file unless it ``is_spared``."""

    async def test(cluster):
        app = Service("web")
        files = {}

        @app.task
        async def sweep(node: NodeView) -> None:
            while True:
                await trio.sleep(1)
                for name in [*files]:
                    if not files[name] and not is_spared(name, files):
                        del files[name]

        @app.on("upload")
        async def upload(request: Request) -> None:
            files[request.key] = False
            await trio.sleep(0.01)
            if request.key in files:
                files[request.key] = True

        @app.on("count", idempotent=True)
        async def count(request: Request) -> int:
            return len(files)

        node = await start(cluster, app)
        await node.call(upload, "cat")
        await node.call(upload, "dog")
        await trio.sleep(1.5)
        assert await node.call(count, None) == 2

    return test


SLOWLY = "overlap at upload+3 #1 with call 2 slowly"


def is_newest(name, files):
    return name == [*files][-1]


@pytest.mark.slow
def test_slow_poller():
    assert summary_of(uploading(is_newest), only=SLOWLY).startswith("fails with an overlap")
    assert str(PointFault.read(f"{SLOWLY} closely")) == f"{SLOWLY} closely"


@pytest.mark.slow
@slow
def test_a_slow_overlap_is_undecided_if_the_hold_alone_fails_the_test():
    summary = summary_of(uploading(lambda _name, _files: False), only=SLOWLY)
    assert "1 undecided, because the test fails, but it does so from the delay alone" in summary


@pytest.mark.slow
@slow
def test_a_poller_that_only_sleeps_in_a_loop_gets_slow_overlaps_and_a_test_without_one_gets_none():
    async def wait(_key):
        await trio.sleep(0.01)
        return 0

    async def check(act):
        await act("ada")
        await act("bob")
        await trio.sleep(1)

    assert not [fault for fault in faults_of(with_handler(wait, check), "overlap") if "slowly" in fault]
    assert SLOWLY in faults_of(uploading(is_newest), "overlap")


# --------------------------------------------------------------------------------------------------------- small things


@pytest.mark.slow
@slow
@pytest.mark.parametrize(("is_called", "verdict"), [(False, "fails with a crash"), (True, "the test fails, but keys")])
def test_keys_in_memory_excuse_a_failure_only_if_their_service_is_used(is_called, verdict):
    app, limits = Service("orders"), Service("limits")
    limits.own_keys(int, replicas=0)
    charges = []

    @limits.on("take")
    async def take(request: Request) -> None:
        pass

    @app.on("pay", idempotent=True)
    async def pay(request: Request) -> None:
        charges.append(5)
        await trio.sleep(0.01)

    async def test(cluster):
        charges.clear()
        node = await start(cluster, app, limits)
        if is_called:
            await node.call(take, "ada")
        await node.call(pay, "ada")
        assert charges == [5]

    assert verdict_of(test, "crash at pay+3 #1").startswith(verdict)


@pytest.mark.slow
@slow
def test_a_report_names_the_topic_of_a_publication():
    news = Topics("news", str)

    async def test(cluster):
        await news.publish(await start(cluster, news), "sport/tennis", "ace")

    [call] = script_of(test).calls
    assert "news publish" in call.label
    assert " to 'sport/tennis' (" in call.label


def wait_for_stuck_run(beside):
    jobs = Workflows("jobs")
    is_mended = []

    @jobs.workflow("report")
    async def report(run: WorkflowRun) -> str:
        if not is_mended:
            await trio.sleep(1)
        await run.sleep(1)
        return "sent"

    async def mend(node):
        await trio.sleep(400)
        is_mended.append(True)
        await jobs.retry(node, "may")

    async def main():
        async with open_sim_cluster() as cluster:
            [member] = await cluster.start(1, jobs, beside=mend if beside == "a mending service" else None)
            await report.start(member.node, "may")
            with trio.move_on_after(400 if beside == "a deadline" else float("inf")):
                return await report.result(member.node, "may")

    return run_simulation(main, seed=0)


@pytest.mark.slow
@slow
def test_a_test_that_waits_for_a_stuck_run_fails_with_its_cause():
    with pytest.raises(Deadlock, match="run 'may' of report is stuck: a task waits for something") as raised:
        wait_for_stuck_run(None)
    assert 300 <= raised.value.at < 310


@pytest.mark.slow
@slow
@pytest.mark.parametrize(("beside", "result"), [("a mending service", "sent"), ("a deadline", None)])
def test_a_wait_for_a_stuck_run_goes_on_while_something_can_end_it(beside, result):
    assert wait_for_stuck_run(beside) == result
