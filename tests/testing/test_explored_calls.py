"""Failed calls, overlaps, stalls and restarts in an exploration.

Each kind of fault has a test that needs it, and so has each clause of a verdict.
"""

# ruff: noqa: ASYNC110, TID251 - these are programs as users write them
import random
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.errors import ConfigError, StreamLost
from swimring.recipes import Cache, Locks, WorkflowRun, Workflows
from swimring.testing.exploration.injector import Injector
from swimring.testing.exploration.search import reports, runs
from swimring.testing.exploration.search.faults import Kind, PointFault
from swimring.testing.exploration.search.kinds import agenda_for
from swimring.testing.exploration.search.runs import Trial
from swimring.testing.exploration.search.script import LoggedCall, Script
from swimring.testing.exploration.trials import TrialRun
from tests.support.suite.explorations import explore, replay, script_of, start, summary_of, verdict_of

pytestmark = pytest.mark.slow

CALL = "at the call of shop store from save+1 #1"
REPLY = "at the reply of shop store from save+1 #1"


@pytest.fixture
def short_recovery(monkeypatch):
    """Simulate fewer idle seconds after a fault, for a program that repairs nothing in the background."""
    trial_of = runs.Trial.of
    monkeypatch.setattr(runs, "USUALLY_RECOVERS_WITHIN", 1)
    monkeypatch.setattr(runs.Trial, "of", lambda *given: replace(trial_of(*given), recovers_within=2))


class Shop:
    """A service whose handler `act` runs ``body(shop, request)``. `save` calls the other one, which fills `stored`."""

    def __init__(self, body, *, idempotent=False):
        self.app = Service("shop")
        self.stored = []

        @self.app.on("store")
        async def store(request: Request) -> int:
            self.stored.append(request.key)
            return len(self.stored)

        @self.app.on("act", idempotent=idempotent)
        async def act(request: Request) -> Any:
            return await body(self, request)

        self.store = store
        self.act = act

    async def save(self, request, within=None):
        return await (request.node.within(within) if within else request.node).call(self.store, request.key)


def with_shop(body, check, **options):
    """Return a test that runs ``check(act, stored)``. ``act(key)`` calls the service."""

    async def test(cluster):
        shop = Shop(body, **options)
        await check(partial((await start(cluster, shop.app)).call, shop.act), shop.stored)

    return test


def observed(body, fault, **options):
    """Return the answer of one call under ``fault``, the keys that were stored, and the seconds of that call."""
    seen = []

    async def check(act, stored):
        began = trio.current_time()
        seen.append((await act("a"), stored, round(trio.current_time() - began)))

    replay(with_shop(body, check, **options), fault)
    return seen[-1]


def agenda_of(test):
    agenda = agenda_for(script_of(test))
    return [str(*agenda.pop()) for _ in range(len(agenda))]


async def names_its_error(shop, request):
    try:
        return await shop.save(request, within=2)
    except (CallError, trio.TooSlowError) as error:
        return type(error).__name__


async def expects_one(act, stored):
    assert await act("a") == 1
    assert stored == ["a"]


# ------------------------------------------------------------------------------------------------ failed or late calls


@pytest.mark.parametrize(
    ("fault", "seen"),
    [
        (f"refuse {CALL}", ("Unreachable", [], 4)),
        (f"outage {CALL}", ("Unreachable", [], 12 + 12 + 4)),
        (f"lose {CALL}", ("ConnectionLost", [], 4)),
        (f"lose {REPLY}", ("ConnectionLost", ["a"], 4)),
        (f"delay {CALL}", ("TooSlowError", ["a"], 2 + 1 + 4)),
        (f"delay {REPLY}", ("TooSlowError", ["a"], 2 + 1 + 4)),
    ],
)
def test_the_fault_of_a_call_reaches_its_caller_and_the_test_waits_for_repairs(fault, seen):
    assert observed(names_its_error, fault) == seen


@pytest.mark.parametrize(("kind", "stored", "seconds"), [("lose", [], 4), ("delay", ["a"], 12 + 4)])
def test_the_sender_of_a_lost_or_late_cast_notices_nothing(kind, stored, seconds):
    async def body(shop, request):
        await request.node.cast({"ns": "shop", "cmd": "store", "key": "a"})

    assert observed(body, f"{kind} at the call of shop store from body+1 #1") == (None, stored, seconds)


def test_a_delayed_sleep_meets_its_time_limit():
    async def body(shop, request):
        began = trio.current_time()
        with trio.move_on_after(2):
            await trio.sleep(0.01)
        return round(trio.current_time() - began)

    assert observed(body, "delay at act+2 > body+3 #1") == (2, [], 2 + 1 + 4)


def test_a_task_in_a_cancelled_scope_gets_the_usual_delay():
    async def body(shop, request):
        with trio.CancelScope() as scope:
            scope.cancel()
            await trio.lowlevel.checkpoint()

    assert observed(body, "delay at act+2 > body+3 #1") == (None, [], 12 + 4)


def test_the_task_of_a_workflow_is_never_held_alone_since_its_run_would_be_stuck():
    orders = Workflows("orders")

    @orders.workflow("purchase")
    async def purchase(run: WorkflowRun) -> None:
        await run.sleep(0.1)

    async def test(cluster):
        node = await start(cluster, orders)
        await purchase.start(node, "order")
        await purchase.result(node, "order")

    kinds = {fault.split()[0] for fault in agenda_of(test) if " at purchase+2 " in fault}
    assert kinds == {"crash", "freeze", "partition", "pause", "stall", "drain"}


@pytest.mark.usefixtures("short_recovery")
def test_a_stream_breaks_after_its_first_item():
    app = Service("rows")

    @app.on("all")
    async def rows(request: Request) -> AsyncIterator[int]:
        yield 1
        yield 2

    @app.on("read")
    async def read(request: Request) -> list[int]:
        found = []
        with suppress(StreamLost):
            async with request.node.open(rows, "a") as items:
                while len(found) < 2:
                    found.append(await anext(aiter(items)))
        return found

    async def test(cluster):
        assert await (await start(cluster, app)).call(read, "a") == [1, 2]

    assert ": [1] instead of [1, 2]" in summary_of(test, only="break")


@pytest.mark.parametrize(("kind", "times"), [("clog", [12, 12]), ("mute", [0, 12])])
def test_a_request_to_another_system_or_its_reply_is_late(kind, times):
    seen = []

    async def echo(stream):
        data = await stream.receive_some()
        seen.append(trio.current_time())
        await stream.send_all(data)

    async def body(shop, request):
        async with await trio.open_tcp_stream("bank", 80) as stream:
            await stream.send_all(b"x")
            await stream.receive_some()
            seen.append(trio.current_time())

    async def test(cluster):
        await cluster.run("bank", trio.serve_tcp, echo, 80)
        await with_shop(body, lambda act, _: act("a"))(cluster)

    replay(test, next(fault for fault in agenda_of(test) if fault.startswith(f"{kind} at act")))
    assert seen[-2:] == pytest.approx(times, abs=1)


@pytest.mark.usefixtures("short_recovery")
def test_an_outage_follows_if_the_program_repeats_a_refused_call():
    async def body(shop, request):
        for _ in range(3):
            with suppress(CallError):
                return await shop.save(request)
        return 0

    assert f"again: --swimring-fault 'outage {CALL}'" in summary_of(with_shop(body, expects_one), 2, only="refuse")


def test_an_outage_follows_if_swimring_repeats_the_refused_call_of_a_reminder():
    async def test(cluster):
        shop = Shop(Shop.save)
        app = Service("outbox")
        keys = app.own_keys(int, durable=True)
        attempts = []

        @app.on("later")
        async def later(request: Request) -> None:
            await keys.of(request).remind("save", after=0)

        @keys.on_reminder("save", once=False)
        async def send(request: Request, reminder: Reminder) -> None:
            attempts.append(reminder)
            if len(attempts) <= 2:  # the bug: it drops its work at the third attempt
                await shop.save(request)

        node = await start(cluster, shop.app, app)
        await node.call(later, "a")
        await trio.sleep(1)
        assert shop.stored

    assert "again: --swimring-fault 'outage at the call of" in summary_of(test, 2, only="refuse")


async def gives_up(shop, request):
    try:
        return await shop.save(request)
    except CallError as error:
        raise RuntimeError("try again") from error


def test_an_idempotent_call_of_the_test_is_repeated_after_an_injected_error():
    assert observed(gives_up, f"outage {CALL}", idempotent=True)[:2] == (1, ["a"])


def test_a_plain_call_of_the_test_is_not_repeated_and_its_error_does_not_count_against_a_pass():
    search = explore(with_shop(gives_up, expects_one), only=(f"lose {REPLY}", "refuse", f"delay {CALL}"))
    assert search.summary()[0] == "1 of 3 faults survived"
    assert search.summary()[1].startswith("2 undecided, because the test ends with HandlerFailed")


@pytest.mark.parametrize(("repairs_after", "verdict"), [(30, "survived"), (60, "fails with Unreachable")])
def test_a_test_that_polls_within_a_time_limit_gives_a_reminder_45_seconds(repairs_after, verdict):
    async def test(cluster):
        async def body(shop, request):
            try:
                await shop.save(request)
            except CallError:
                await request.node.call(later, "a")

        shop = Shop(body)
        app = Service("repairs")
        keys = app.own_keys(int, durable=True)

        @app.on("later")
        async def later(request: Request) -> None:
            await keys.of(request).remind("save", after=repairs_after)

        @keys.on_reminder("save", once=False)
        async def repair(request: Request, reminder: Reminder) -> None:
            await shop.save(request)

        node = await start(cluster, shop.app, app)
        with trio.fail_after(2):
            await node.call(shop.act, "a")
            while not shop.stored:
                await trio.sleep(0.5)

    assert verdict in verdict_of(test, f"refuse {CALL}")


@pytest.mark.parametrize("function", ["_seconds", "_wait_for_end"])
def test_an_error_in_the_code_of_a_fault_is_no_bug_of_the_user(monkeypatch, function):
    monkeypatch.setattr(Injector, function, None)
    assert "could not make the fault (TypeError" in verdict_of(with_shop(Shop.save, expects_one), f"delay {CALL}")


# ----------------------------------------------------------------------------------------------------------- overtaking


def renaming(second_key, check):
    """Return a test whose two calls each leave a write to the background. ``check`` gets the writes so far."""

    async def test(cluster):
        app = Service("names")
        written = []

        @app.on("write")
        async def write(request: Request, name: str) -> None:
            written.append(name)

        @app.on("read", idempotent=True)
        async def read(request: Request) -> list[str]:
            return written

        @app.on("rename")
        async def rename(request: Request, name: str) -> None:
            await request.node.cast({"ns": "names", "cmd": "write", "key": "index", "name": name})

        node = await start(cluster, app)
        await node.call(rename, "a", "old")
        await trio.sleep(1)
        assert await node.call(read, "index") == ["old"]
        check(written, ["old"])
        await node.call(rename, second_key, "new")
        await trio.sleep(1)
        check(written, ["old", "new"])

    return test


OVERTAKEN = "delay at the call of names write from rename+2 #1 until call 3"


def ends_with_the_last(written, expected):
    assert len(expected) == 1 or written[-1] == "new"


def test_a_later_call_overtakes_held_work_and_a_read_in_between_gets_its_usual_answer():
    summary = summary_of(renaming("a", ends_with_the_last), only=OVERTAKEN)
    assert "the work there is held back, and names rename 'a'" in summary
    assert "'old' == 'new'" in summary


def test_only_a_call_of_the_same_handler_and_key_overtakes_across_a_sleep():
    assert not [fault for fault in agenda_of(renaming("b", ends_with_the_last)) if "rename+2 #1 until" in fault]


def test_a_fault_is_tried_without_its_suffix_if_the_test_fails_before_the_overtaking_call():
    def check(written, expected):
        assert written == expected

    summary = summary_of(renaming("a", check), 2, only=OVERTAKEN)
    assert summary.startswith("1 of 2 faults survived\n1 showed nothing, because the test ended too early")


def test_a_comparison_that_fails_only_by_order_is_undecided():
    def check(written, expected):
        if len(expected) == 2:
            assert written == expected

    assert "only by the order of items" in verdict_of(renaming("a", check), OVERTAKEN)


# ------------------------------------------------------------------------------------------------------------ overlaps

OVERLAP = "overlap at act+2 > body+2 #1 with call 2"


def seats(*, checks_again, ticket=lambda: True):
    async def body(shop, request):
        was_free = not shop.stored
        await trio.sleep(0.01)
        if not was_free or (checks_again and shop.stored):
            return None
        shop.stored.append(request.key)
        return ticket()

    return body


async def first_wins(act, stored):
    assert await act("ada")
    assert await act("bob") is None


def random_ticket():
    return [str(uuid.uuid4()), random.random(), time.time()]


def test_an_overlap_fails_if_no_order_of_its_calls_gives_its_answers():
    summary = summary_of(with_shop(seats(checks_again=False, ticket=random_ticket), first_wins), only=OVERLAP)
    assert summary.startswith("fails with an overlap of two calls at test_explored_calls.py:")
    assert "waits there, and meanwhile another caller sends shop act 'bob'" in summary


def test_an_overlap_survives_if_the_other_order_gives_its_answers_apart_from_ids_and_times():
    assert verdict_of(with_shop(seats(checks_again=True, ticket=random_ticket), first_wins), OVERLAP) == "survived"


@pytest.mark.parametrize(
    ("conflict", "verdict"), [("busy", "is refused"), ("busy, with an effect", "fails"), ("unnoticed", "fails")]
)
def test_an_answer_that_no_order_gives_is_undecided_if_the_rest_is_as_without_that_call(conflict, verdict):
    async def body(shop, request):
        before = [*shop.stored]
        await trio.sleep(0.01)
        is_busy = before != shop.stored and conflict != "unnoticed"
        if not is_busy or conflict != "busy":
            shop.stored[:] = [*before, request.key]
        return "busy" if is_busy else "done"

    async def check(act, stored):
        assert await act("ada") == await act("bob") == "done"
        assert stored == ["ada", "bob"]

    assert verdict in verdict_of(with_shop(body, check), OVERLAP)


def test_a_saga_that_is_refused_because_of_a_step_that_another_undoes_is_undecided():
    async def test(cluster):
        results = {}

        async def body(shop, request):
            if request.key not in results:
                results[request.key] = "sold out" if shop.stored else "booked"
                shop.stored.append(request.key)
                await trio.sleep(0.01)
                if request.key == "ada":
                    results["ada"] = "declined"
                    shop.stored.remove("ada")
            return results[request.key]

        async def check(act, stored):
            assert [await act(key) for key in ("ada", "bob", "bob")] == ["declined", "booked", "booked"]

        await with_shop(body, check)(cluster)

    assert "is refused" in verdict_of(test, "overlap at act+2 > body+4 #1 with call 2")


def test_an_overlap_survives_if_its_calls_give_its_answers_with_a_second_between_them():
    lock = trio.Lock()

    async def body(shop, request):
        async with lock:
            shop.stored.append(trio.current_time())
            await trio.sleep(0.01)

    async def check(act, stored):
        await act("ada")
        await act("bob")
        is_one_batch = stored[1] - stored[0] < 0.3
        assert is_one_batch

    assert verdict_of(with_shop(body, check), "overlap at act+2 > body+3 #1 with call 2") == "survived"


def test_a_call_overlaps_with_itself_only_if_the_test_passes_when_it_is_made_twice():
    async def check(act, stored):
        await act("a")
        assert stored == ["a"]

    assert "sends the same call again" in summary_of(with_shop(seats(checks_again=False), check), only="overlap")
    assert explore(with_shop(Shop.save, check), only="overlap").search.ordinary_tried == 0


def test_a_call_that_needs_the_answer_of_another_is_not_sent_before_that_answer():
    async def check(act, stored):
        await act(await act("ada"))

    faults = agenda_of(with_shop(seats(checks_again=True, ticket=lambda: "ticket 7"), check))
    assert OVERLAP not in faults
    assert OVERLAP.replace("call 2", "call 1") in faults


def test_a_call_is_held_while_its_partner_polls_for_a_lease():
    async def body(shop, request):
        while shop.stored and trio.current_time() < shop.stored[-1]:
            await trio.sleep(1)
        shop.stored.append(trio.current_time() + 5)
        await trio.sleep(0.01)
        holders.append(len(shop.stored))
        shop.stored.pop()

    async def check(act, stored):
        await act("ada")
        await act("bob")

    holders = []
    replay(with_shop(body, check), "overlap at act+2 > body+4 #1 with call 2")
    assert max(holders) == 2


def test_keys_that_wait_for_each_other_fail():
    app = Service("friends")
    app.own_keys(int, replicas=0)

    @app.on("greet")
    async def greet(request: Request, friend: str = "") -> None:
        if friend:
            await request.node.call(greet, friend)

    async def test(cluster):
        node = await start(cluster, app)
        await node.call(greet, "ada", "bob")
        await node.call(greet, "bob", "ada")

    assert "fails" in verdict_of(test, "overlap at the call of friends greet from greet+3 #1 with call 2")


# ------------------------------------------------------------------------------------------------- stalls and restarts


@pytest.mark.parametrize(("lease", "seconds"), [(None, 60), (10, 30), (600, 105)])
def test_a_stall_outlasts_the_lease_of_a_lock(lease, seconds):
    times = []

    async def program():
        await trio.sleep(0.01)
        await trio.sleep(0.01)
        times.append(round(trio.current_time()))

    async def test(cluster):
        if lease:
            await cluster.start(1, Locks("locks", lease=lease, replicas=1))
        await cluster.run("a", program)
        await trio.sleep(1)

    replay(test, "stall at program+2 #1")
    assert times[-1] == seconds


def test_a_test_that_fails_before_a_stall_has_ended_is_undecided():
    async def program(is_done):
        await trio.sleep(0.01)
        await trio.sleep(0.01)
        is_done.set()

    async def test(cluster):
        is_done = trio.Event()
        await cluster.run("a", program, is_done)
        with trio.move_on_after(20):
            await is_done.wait()
        assert is_done.is_set()

    assert "has not waited for the end of the fault" in verdict_of(test, "stall at program+2 #1")


@pytest.mark.usefixtures("short_recovery")
def test_a_roll_shows_data_that_only_a_process_has():
    app = Service("visits")

    @app.resource
    def visits(node):
        return nullcontext([])

    @app.on("visit", once=False)
    async def visit(request: Request) -> int:
        visits.of(request).append(1)
        return len(visits.of(request))

    async def test(cluster):
        node = await start(cluster, app)
        assert [await node.call(visit, None) for _ in range(2)] == [1, 2]

    assert summary_of(test, 100).startswith("fails with a rolling restart of all nodes")


@pytest.mark.parametrize(("number", "verdict"), [(1, "fails"), (2, "may have ended its own stream"), (3, "fails")])
@pytest.mark.usefixtures("short_recovery")
def test_a_roll_is_excused_only_while_the_test_has_a_stream_open(number, verdict):
    app = Service("room")

    @app.on("listen")
    async def listen(request: Request) -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()

    @app.on("say")
    async def say(request: Request) -> None:
        pass

    async def test(cluster):
        node = await start(cluster, app)
        await node.call(say, "a")
        async with node.open(listen, "a"):
            await node.call(say, "a")
            assert number != 2 or not cluster.history.faults
        await node.call(say, "a")
        assert not cluster.history.faults

    assert verdict in verdict_of(test, f"roll at the reply of room say from the test #{number}")


async def load(key: str) -> str | None:
    return key


@pytest.mark.parametrize(
    ("service", "kind", "hits_owner", "count", "is_excused"),
    [
        ("keys", "crash", True, 2, True),
        ("keys", "crash", False, 2, False),
        ("keys", "partition", False, 2, True),
        ("keys", "stall", True, 2, True),
        ("keys", "drain", True, 2, False),
        ("keys", "drain", True, 1, True),
        ("cache", "drain", False, 2, True),
        ("locks", "stall", True, 2, False),
        ("locks", "pause", True, 2, True),
    ],
)
def test_keys_in_memory_excuse_only_the_faults_that_can_harm_them(service, kind, hits_owner, count, is_excused):
    app = {
        "keys": Service("app"),
        "cache": Cache("app", str, load=load, fresh_for=1),
        "locks": Locks("app", replicas=1),
    }[service]
    if service == "keys":
        app.own_keys(int, replicas=0)

    async def test(cluster):
        owner = (await start(cluster, app, count=count)).ring("app").lookup("a")
        cluster.call_log.note(owner, "called", "app get", repr("a"), "ok")
        cluster.note_hit(next(one.name for one in cluster.nodes if (one.name == owner) == hits_owner), Kind(kind))
        assert cluster.unprotected() == ({"app"} if is_excused else set())

    replay(test)


@pytest.mark.usefixtures("short_recovery")
def test_a_drain_follows_a_crash_that_keys_in_memory_excuse():
    app = Service("keys")
    app.own_keys(int, replicas=0)

    @app.on("touch", idempotent=True)
    async def touch(request: Request) -> None:
        await trio.sleep(0.01)

    async def test(cluster):
        await (await start(cluster, app, count=2)).call(touch, "a")
        assert not cluster.history.faults

    assert "'drain at touch+2 #1'" in explore(test, 2).explanation[0]


@pytest.mark.usefixtures("short_recovery")
def test_a_fallback_for_a_call_that_a_draining_node_refuses_only_warns():
    app = Service("prices")
    prices = app.own_keys(int, durable=True)

    @app.on("price", idempotent=True)
    async def price(request: Request) -> int:
        return prices.of(request).state

    async def body(shop, request):
        with suppress(CallError):
            return await request.node.within(1).call(price, "a")

    async def test(cluster):
        shop = Shop(body, idempotent=True)
        assert await (await start(cluster, shop.app, app)).call(shop.act, "a") == 0

    summary = summary_of(test, only="drain")
    assert "warns with an orderly restart" in summary
    assert "Draining instead of 0" in summary


@pytest.mark.usefixtures("short_recovery")
def test_a_restart_that_fails_a_call_only_warns():
    slow = Service("slow")

    @slow.on("price")
    async def price(request: Request) -> int:
        await trio.sleep(10)
        return 1

    async def body(shop, request):
        with suppress(CallError):
            return await request.node.call(price, "a")

    async def test(cluster):
        shop = Shop(body)
        await cluster.start(1, slow)
        assert await (await start(cluster, shop.app)).call(shop.act, "a") == 1

    summary = summary_of(test, only="drain at price")
    assert "warns with an orderly restart" in summary
    assert 'swimring_accept("slow price")' in summary


# ----------------------------------------------------------------------------------------- warnings, order and reports


@pytest.mark.usefixtures("short_recovery")
def test_a_call_and_its_reply_get_one_warning_which_shows_what_differs_at_the_end():
    search = explore(with_shop(names_its_error, expects_one), only=("refuse", "lose", "delay"))
    assert (search.failure, search.no_verdict, search.search.ordinary_tried) == (None, "", 1)
    call = f"test_explored_calls.py:{Shop.save.__code__.co_firstlineno + 1}"
    first, second = (f"test_explored_calls.py:{expects_one.__code__.co_firstlineno + line}" for line in (1, 2))
    assert [*search.notes()] == [
        f"warns with Unreachable at the call of shop store ({call})",
        f"    to see it again: --swimring-fault 'refuse {CALL}'",
        f"    the program catches Unreachable at {call}",
        f"    the test fails at {first}: assert 'Unreachable' == 1",
        f"    if it went on, it would fail at {second}: assert [] == ['a']",
        "    the calls up to the end of the test, compared with a run without the fault:",
        f"        shop act 'a' ({first}): 'Unreachable' instead of 1",
        f"          shop store 'a' ({call}): Unreachable instead of 1",
        '    if that is intended: @pytest.mark.swimring_accept("shop store")',
    ]


@pytest.mark.parametrize(
    ("found", "usual", "text"),
    [
        ("None None", "None", "2 calls instead of 1"),
        ("", "7", "0 calls instead of 1"),
        ("7", "", "1 call instead of 0, which got 7"),
        ("ConnectionLost 8", "7", "2 calls instead of 1, which got ConnectionLost, then 8"),
        ("5 9 7 8", "5 6 7 8", "9 instead of 6 in call 2 of 4"),
    ],
)
def test_a_report_tells_a_further_call_from_another_answer(found, usual, text):
    def record(outcomes):
        return Script(calls=[LoggedCall(label="add", step=0, outcome=one) for one in outcomes.split()])

    assert [*reports._calls(record(usual), record(found), since=0)][1:] == [f"    add: {text}"]


@pytest.mark.usefixtures("short_recovery")
def test_a_report_compares_long_answers_whole_and_shows_their_first_difference():
    async def pads_its_answer(*arguments):
        return f"{'a' * 200} {await names_its_error(*arguments)} {'z' * 200}"

    async def check(act, stored):
        assert " 1 " in await act("a")

    summary = summary_of(with_shop(pads_its_answer, check), only="refuse")
    assert f": ...{'a' * 39} Unreachable {'z' * 28}... instead of ...{'a' * 39} 1 {'z' * 38}...\n" in summary


@pytest.mark.usefixtures("short_recovery")
def test_a_report_lists_at_most_eight_calls():
    async def check(act, stored):
        assert [await act(key) for key in "abcdef"] == [1, 2, 3, 4, 5, 6]

    summary = summary_of(with_shop(names_its_error, check), only="refuse")
    assert (summary.count(" instead of "), "and 4 more that differ" in summary) == (8, True)


@pytest.mark.parametrize("name", ["shop store", "shop", "names_its_error"])
@pytest.mark.usefixtures("short_recovery")
def test_an_accepted_name_leaves_out_failed_and_late_calls_but_no_crash(name):
    test = with_shop(names_its_error, expects_one, idempotent=True)
    summary = summary_of(test, 100, accepted=[name], only=("refuse", "crash"))
    assert summary.startswith("fails with a crash")
    assert summary.splitlines()[-1].startswith(f"accepted: {name} (5 trials left out); 1 with a lost reply, after")


@pytest.mark.parametrize(("first", "has_second"), [("crash at act+2 > body+5 > save+1 #1", True), ("refuse", False)])
def test_code_for_recovery_gets_a_second_fault_only_after_a_basic_one(first, has_second):
    async def body(shop, request):
        shop.stored.append("begun")
        if len(shop.stored) == 1:
            with suppress(CallError):
                await trio.sleep(0.01)
                return await shop.save(request)
        return await trio.sleep(0.01)

    summary = summary_of(with_shop(body, lambda act, _: act("a"), idempotent=True), only=first)
    assert summary.startswith("1 of 1 faults survived")
    assert ("more were left (second faults " in summary) == has_second


def test_the_sides_of_a_comparison_outlast_the_reset_of_a_fake():
    run = TrialRun(Trial())
    charges = [30, 30]
    run.note_comparison(charges, [])
    charges.clear()
    assert run.compared[0] != run.compared[1]


def test_a_pass_says_that_own_requests_of_the_test_get_no_failed_calls():
    async def answer(stream):
        await trio.sleep(0.01)
        await stream.send_all(b"x")

    async def test(cluster):
        await cluster.run("web", trio.serve_tcp, answer, 80)
        await trio.sleep(1)
        async with await trio.open_tcp_stream("web", 80) as stream:
            assert await stream.receive_some() == b"x"

    assert not [fault for fault in agenda_of(test) if fault.startswith(("delay at answer", "overlap"))]
    assert "not tried: failed calls and overlaps during the test's own requests" in summary_of(test, only="pause")


def test_families_share_the_first_trials_by_weight_and_repetitions_come_later():
    async def body(shop, request):
        await trio.sleep(0.01)
        return await names_its_error(shop, request)

    async def check(act, stored):
        await act("a")
        await act("b")

    faults = agenda_of(with_shop(body, check))
    assert len(set(faults)) == len(faults)
    assert faults[0] == "crash at act+2 > body+1 #1"
    kinds = Counter(fault.split()[0] for fault in faults[:30])
    assert kinds["crash"] > kinds["delay"] > kinds["pause"] > 0
    assert kinds.keys() >= {"refuse", "lose", "overlap", "stall", "roll", "partition"}
    crashes = [fault[-1] for fault in faults if fault.startswith("crash")]
    assert crashes == sorted(crashes)
    assert [str(PointFault.read(fault)) for fault in faults] == faults


@pytest.mark.parametrize(
    "text",
    ["refuse at a+1 #1", f"crash {CALL}", f"overlap {CALL}", f"lose {CALL} until call 2", f"delay {CALL} with call 2"],
)
def test_a_kind_that_does_not_fit_its_point_or_its_suffix_is_refused(text):
    with pytest.raises(ConfigError, match="a fault from a report"):
        PointFault.read(text)
