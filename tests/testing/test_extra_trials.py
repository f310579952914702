"""The extra trials of an exploration: doubtful trials, further faults, and the streams of the test itself."""

# ruff: noqa: ASYNC110 - these are programs as users write them
import re
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from swimring import Channel, Request, Service
from swimring.testing.exploration.search import runs
from swimring.testing.exploration.search.agenda import Agenda
from swimring.testing.exploration.search.judge import Judge
from swimring.testing.exploration.search.verdicts import Judgement, Verdict
from swimring.testing.exploration.trials import TrialRun
from swimring.testing.pytest_plugin import explorer
from tests.support.suite.explorations import explore, start, summary_of
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    """Idle seconds are most of the cost of these tests."""
    monkeypatch.setattr(runs, "HANGS_AFTER", 30)
    monkeypatch.setattr(runs, "LEASES_END_WITHIN", 8)
    trial_of = runs.Trial.of
    monkeypatch.setattr(runs.Trial, "of", lambda *given: replace(trial_of(*given), recovers_within=8))


def line_of(function, offset):
    return f"test_extra_trials.py:{function.__code__.co_firstlineno + offset}"


def serving(body, check, *, nodes=1, idempotent=True):
    """Return a test that runs ``check(act)``. ``act(name)`` runs ``body(local, name)``; each node has its ``local``."""
    app = Service("shop")

    @app.on("price", idempotent=True)
    async def price(request: Request) -> int:
        return 7

    @app.resource
    def local(node):
        return nullcontext(SimpleNamespace(permit=trio.Semaphore(1), names=[], price=lambda: node.call(price, "tea")))

    @app.on("act", idempotent=idempotent)
    async def act(request: Request, name: str) -> Any:
        return await body(local.of(request), name)

    async def test(cluster):
        await check(partial((await start(cluster, app, count=nodes)).call, act, None))

    return test


async def gets_own_names(act):
    assert await act("ada") == "ada"
    assert await act("bob") == "bob"


async def leaks_its_permit(local, name):
    await local.permit.acquire()
    await local.price()
    local.permit.release()
    return name


async def shares_a_queue(local, name):
    local.names.append(name)
    await trio.sleep(0.01)
    return local.names.pop(0)


def paying(*, is_sound):
    async def test(cluster):
        app = Service("orders")
        paid = app.own_keys(int, durable=True)
        charges = []

        @app.on("pay", once=True)
        async def pay(request: Request) -> int:
            charges.append(request.key)
            paid.of(request).state += 1
            return paid.of(request).state

        assert await (await start(cluster, app)).call(pay, "a") == 1
        assert is_sound or charges == ["a"]

    return test


@pytest.fixture
def trials(monkeypatch):
    """The text and the verdict of each trial so far, with whether it is an extra one. Extra ones do not run."""
    found = []
    judge = Judge.judge

    def record(self, trial):
        is_extra = not trial.policy.tolerates_symptoms
        if is_extra:
            judgement = Judgement(Verdict.VOID, TrialRun(trial).result(errors=()))
        else:
            judgement = judge(self, trial)
        found.append((f"{trial.faults[0]}: {judgement.verdict}", is_extra))
        return judgement

    monkeypatch.setattr(Judge, "judge", record)
    return found


# ------------------------------------------------------------------------------------------ beside the ordinary trials

PROGRAMS = {
    "permit": serving(leaks_its_permit, gets_own_names),
    "queue": serving(shares_a_queue, gets_own_names, idempotent=False),
    "payment": paying(is_sound=False),
}
TRIALS_OF_0_7 = {
    "permit": [
        "crash at act+2 > leaks_its_permit+2 #1: survived",
        "overlap at act+2 > leaks_its_permit+1 #1 with call 2: survived",
        "refuse at the call of shop price from leaks_its_permit+2 #1: undecided",
        "crash at act+2 > leaks_its_permit+1 #1: survived",
        "overlap at the reply of shop price from leaks_its_permit+2 #1 with call 2: survived",
        "lose at the reply of shop price from leaks_its_permit+2 #1: undecided",
    ],
    "payment": [
        "crash after a commit of orders #1: survived",
        "crash at the answer of orders pay #1: void",
        "partition after a commit of orders #1: survived",
        "pause after a commit of orders #1: survived",
        "freeze after a commit of orders #1: survived",
        "partition at the answer of orders pay #1: survived",
    ],
}


@pytest.mark.parametrize("name", all_but_first(pytest.mark.release, TRIALS_OF_0_7))
def test_ordinary_trials_are_those_of_release_0_7_and_come_first(trials, name):
    search = explore(PROGRAMS[name], 6)
    assert [text for text, _ in trials[:6]] == TRIALS_OF_0_7[name]
    assert {is_extra for _, is_extra in trials[6:]} == {True}
    assert search.failure is None


def test_extra_trials_have_half_the_budget_and_a_strict_search_mixes_them_in(trials):
    explore(serving(lambda local, name: local.price(), lambda act: act("ada")), 1, only="cancel")
    assert not trials
    explore(paying(is_sound=True), 3, is_strict=True, only=("crash before", "blackout", "freeze"))
    assert [is_extra for _, is_extra in trials] == [True, False, False]


# ----------------------------------------------------------------------------------------------------- doubtful trials


def test_a_hang_warns_once_and_shows_where_the_test_and_the_service_wait():
    summary = summary_of(PROGRAMS["permit"], 2, only="refuse")
    assert summary.count("warns with") == 1
    assert "from leaks_its_permit+2 #1 closely'" in summary
    waits = f"fails because it hangs at {line_of(gets_own_names, 1)}, while .* > {line_of(leaks_its_permit, 1)}"
    assert re.search(waits, summary)


@pytest.mark.parametrize(("is_resumed", "text"), [(True, "1 of 1 faults survived"), (False, "warns with a crash")])
def test_a_trial_that_reaches_the_time_limit_of_the_test_gets_more_time(is_resumed, text):
    async def program(marks):
        await trio.sleep(5 if marks else 0.01)
        if is_resumed or not marks:
            marks.append("running")
            await trio.sleep(0.01)
            marks.append("done")

    async def test(cluster):
        marks = []
        await cluster.run("a", program, marks)
        with trio.fail_after(2):
            while "done" not in marks:
                await trio.sleep(0.5)

    assert text in summary_of(test, only="crash at program+4")


def test_a_failure_by_the_order_of_items_warns():
    async def body(local, name):
        async def add(item, seconds):
            await trio.sleep(seconds)
            await local.price()
            local.names.append(item)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(add, "first", 0.1)
            nursery.start_soon(add, "second", 0.2)
        return local.names

    async def check(act):
        assert await act("ada") == ["first", "second"]

    assert "warns with a delay" in summary_of(serving(body, check), only="delay at the call")


@pytest.mark.parametrize("expires_after", [6, 1000])
def test_a_handler_that_still_raises_after_the_recovery_warns_with_its_line(expires_after):
    async def body(local, name):
        if trio.current_time() < marks.get(name, 0):
            raise RuntimeError("in progress")
        marks[name] = trio.current_time() + expires_after
        await trio.sleep(0.01)

    async def check(act):
        marks.clear()
        await act("ada")

    marks = {}
    summary = summary_of(serving(body, check), only="crash at act")
    if expires_after == 6:
        assert summary.startswith("1 of 1 faults survived")
    else:
        assert summary.count(f"(RuntimeError at {line_of(body, 2)})") >= 2, "as undecided, and in the warning"
        assert "warns with a crash" in summary


@pytest.mark.parametrize(("nodes", "budget", "suffix"), [(1, 1, ""), (2, 2, " closely")])
def test_a_call_that_gets_the_answer_of_another_fails_and_in_an_extra_trial_warns(nodes, budget, suffix):
    overlap = "overlap at act+2 > shares_a_queue+2 #1 with call 2"
    summary = summary_of(serving(shares_a_queue, gets_own_names, nodes=nodes), budget, only=overlap + suffix)
    assert f"to see it again: --swimring-fault '{overlap}{suffix}'" in summary
    assert summary.startswith("fails") == (not suffix)


def test_a_lock_in_a_global_excuses_a_hang_after_a_kill():
    lock = trio.Lock()

    async def body(local, name):
        async with lock:
            await trio.sleep(0.01)

    summary = summary_of(serving(body, lambda act: act("ada")), only="crash at act+2 > body+2")
    assert "the test hangs" in summary
    assert "warns" not in summary


# ------------------------------------------------------------------------------------------------------ further faults


def test_a_caller_gives_up_only_if_it_may_call_again():
    assert "assert 'ada' == 'bob'" in summary_of(serving(shares_a_queue, gets_own_names, nodes=2), 2, only="cancel")
    assert explore(PROGRAMS["queue"], only="cancel").search.extra_tried == 0


def test_a_cancelled_call_with_once_is_repeated_under_its_id():
    app = Service("counter")
    counts = app.own_keys(int, durable=True)

    @app.on("add", once=True, cancellable=True)
    async def add(request: Request) -> int:
        if request.key != "all":
            return await request.node.call(add, "all")
        counts.of(request).state += 1
        return counts.of(request).state

    async def test(cluster):
        assert await (await start(cluster, app)).call(add, "a") == 1

    assert "1 of 1 extra faults survived" in summary_of(test, 2, only="cancel")


def test_a_blackout_loses_an_acknowledged_effect_that_only_a_process_has():
    async def body(local, name):
        local.names.append(name)
        return local.names

    async def check(act):
        await act("ada")
        assert "ada" in await act("bob")

    assert "warns with a crash of all nodes" in summary_of(serving(body, check, idempotent=False), 2, only="blackout")


def test_a_crash_before_a_commit_repeats_an_effect_that_never_waits_and_names_the_handler():
    summary = summary_of(PROGRAMS["payment"], 2, only="crash before", is_strict=True)
    assert summary.startswith("fails with a crash before a commit of orders")
    assert f"the commit is that of orders pay ({line_of(paying, 6)})" in summary


@pytest.mark.parametrize("name", ["orders", "orders pay"])
def test_an_accepted_name_silences_an_extra_trial(name):
    search = explore(PROGRAMS["payment"], 2, only="crash before", is_strict=True, accepted=[name])
    assert (search.failure, [*search.notes()]) == (None, [f"accepted: {name} (1 trial left out)"])


@pytest.mark.parametrize(("kind", "error"), [("refuse", "Unreachable"), ("delay", "TooSlowError")])
def test_the_opening_of_a_stream_is_refused_or_late(kind, error):
    app = Service("rows")

    @app.on("all")
    async def rows(request: Request) -> AsyncIterator[str]:
        yield "row"

    @app.on("first")
    async def first(request: Request) -> str:
        try:
            async with request.node.within(1).open(rows, "a") as items:
                return await anext(items)
        except Exception as error:  # noqa: BLE001 - the test shows it
            return type(error).__name__

    async def test(cluster):
        assert await (await start(cluster, app)).call(first, "a") == "row"

    assert f"'{error}' instead of 'row'" in summary_of(test, 2, only=f"{kind} at the opening")


# ------------------------------------------------------------------------------------------------ streams of the test


@pytest.mark.parametrize(
    ("second_visit", "text"),
    [
        ("is served", "1 of 1 faults survived\nnot tried: the rest of the test"),
        ("is never served", "1 of 1 faults survived"),
        ("is refused", "ada is online already"),
        ("waits", "the test fails because chat talk stays silent, while the services wait at"),
    ],
)
def test_a_channel_that_breaks_is_opened_again(second_visit, text):
    async def test(cluster):
        app = Service("chat")
        online = set()

        @app.on("talk")
        async def talk(channel: Channel[str, str]) -> None:
            if online and second_visit == "waits":
                await trio.sleep_forever()
            if online and second_visit != "is served":
                raise RuntimeError("ada is online already")
            online.add("ada")
            async for word in channel:
                await channel.send(word)
            if second_visit != "is never served":
                online.clear()

        async with (await start(cluster, app)).open(talk, "ada") as channel:
            await trio.sleep(0.1)
            await channel.send("hello")
            assert await anext(channel) == "hello"
            await channel.result()

    summary = summary_of(test, only="crash at talk+7 #1")
    assert text in summary
    assert ("warns with" in summary) == ("survived" not in text)


def test_a_plain_test_of_a_stream_passes():
    app = Service("rows")

    @app.on("all")
    async def rows(request: Request) -> AsyncIterator[int]:
        for number in range(2):
            await trio.sleep(0.1)
            yield number

    async def test(cluster):
        async with (await start(cluster, app)).open(rows, "a") as items:
            assert [item async for item in items] == [0, 1]

    assert summary_of(test, 3, only=("crash at rows", "freeze at rows")).startswith("2 of 2 faults survived")


# -------------------------------------------------------------------------------------------------------- under pytest

TESTS = """
import contextlib, trio
from swimring import Request, Service

app = Service("shop")

@app.resource
def permit(node):
    return contextlib.nullcontext(trio.Semaphore(1))

@app.on("leak", idempotent=True)
async def leak(request: Request) -> None:
    if not permit.of(request).value:
        await permit.of(request).acquire()
    else:
        permit.of(request).acquire_nowait()
    await trio.sleep(0.01)
    permit.of(request).release()

async def test_leak(cluster):
    await (await cluster.start(1, app))[0].node.call(leak, "a")
"""
CANCEL = "cancel at leak+6 #1"


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_it=TESTS)
    pop = Agenda.pop

    def pop_one_of_each_sort(agenda, **sorts):
        agenda.drop(lambda fault: str(fault) not in {"crash at leak+6 #1", CANCEL})
        return pop(agenda, **sorts)

    monkeypatch.setattr(Agenda, "pop", pop_one_of_each_sort)

    def run(*options):
        done = pytester.runpytest_inprocess(
            "-pswimring.testing.plugin", "-Werror", "--tb=native", "--swimring-explore-faults=2", *options
        )
        return done.ret, str(done.stdout)

    return run


@pytest.mark.parametrize(
    ("option", "status"),
    [("--swimring-explore", 0), ("--swimring-explore-strict", 1), (f"--swimring-fault={CANCEL}", 1)],
)
def test_a_hang_fails_only_a_strict_exploration_and_its_replay(run, option, status):
    found, output = run(option)
    assert (found, CANCEL in output, "it hangs at test_it.py:20" in output) == (status, True, True), output


def test_an_extra_trial_that_exceeds_the_limit_of_pytest_timeout_only_warns(run, monkeypatch):
    durations = []
    open_cluster = TrialRun.open_cluster

    def open_slowly(run):
        durations.append(2000 if CANCEL in str(run.trial) else 0)
        return open_cluster(run)

    monkeypatch.setattr(TrialRun, "open_cluster", open_slowly)
    monkeypatch.setattr(explorer, "SystemHost", lambda: SimpleNamespace(boot_time=lambda: sum(durations)))
    status, output = run("--swimring-explore", "-ppytest_timeout", "--timeout=1000")
    assert (status, "warns with a timeout" in output) == (0, True), output
