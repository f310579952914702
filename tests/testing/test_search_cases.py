"""The named cases in the opening of `swimring.testing.exploration.search`."""

from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.testing.exploration.search import abandonment_judge, runs
from tests.support.suite.explorations import explore, start, summary_of, verdict_of


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    """Idle seconds are most of the cost of these tests."""
    trial_of = runs.Trial.of
    monkeypatch.setattr(runs, "USUALLY_RECOVERS_WITHIN", 0.2)
    monkeypatch.setattr(abandonment_judge, "_LONGER_GAPS", ())
    monkeypatch.setattr(runs, "LEASES_END_WITHIN", 0.3)
    monkeypatch.setattr(runs.Trial, "of", lambda *given: replace(trial_of(*given), recovers_within=0.3))


async def work(done):
    await trio.sleep(0.1)
    done.append("charged")
    await trio.sleep(0.01)


def with_program(check):
    """Return a test of a process without a node, which costs far less."""

    async def test(cluster):
        done = []
        await cluster.run("a", work, done)
        await trio.sleep(1)
        check(done)

    return test


def test_wrong_result():
    def check(done):
        assert done == ["charged"]

    search = explore(with_program(check), only="crash at work+3")
    assert search.summary()[0].startswith("fails with a crash at test_search_cases.py:")
    assert search.explanation[0] == "to see it again: --swimring-fault 'crash at work+3 #1'"
    assert (search.no_verdict, search.runs_only_once) == ("", False)


def test_reported_fault():
    def check(done):
        if len(done) > 1:
            raise ConnectionResetError

    search = explore(with_program(check), only="crash at work+3")
    assert search.summary()[0] == "no verdict: 0 of 1 faults survived"
    assert search.summary()[1].startswith("1 undecided, because the test ends with ConnectionResetError; such as")
    assert search.summary()[2].startswith("    that trial, which proves no bug, ends at test_search_cases.py:")
    assert (search.no_verdict, search.runs_only_once) == ("too many faults are undecided", False)


def test_slow_test():
    def check(_done):
        assert trio.current_time() < 2

    assert (
        verdict_of(with_program(check), "pause at work+3 #1") == "the test fails, but it does so from the delay alone"
    )


def test_an_undecided_trial_shows_the_line_of_its_assertion_but_not_the_values():
    def check(_done):
        assert trio.current_time() < 2

    ending = explore(with_program(check), only="pause at work+3").summary()[2]
    assert ending.endswith(f"proves no bug, ends at test_search_cases.py:{check.__code__.co_firstlineno + 1}")


def test_unchecked_fault():
    async def test(cluster):
        has_worked = trio.Event()

        async def announce():
            await trio.sleep(0.1)
            has_worked.set()
            await trio.sleep(1)

        await cluster.run("a", announce)
        await has_worked.wait()
        with trio.move_on_after(0.01):  # a trial would lengthen a sleep
            await trio.Event().wait()

    assert verdict_of(test, "crash at announce+3 #1") == "void"


def quoting():
    app = Service("shop")

    @app.on("discount", idempotent=True)
    async def discount(request: Request) -> int:
        return 3

    @app.on("quote", idempotent=True)
    async def quote(request: Request) -> int:
        with suppress(CallError):
            return 10 - await request.node.call(discount, None)
        return 10

    async def test(cluster):
        assert await (await start(cluster, app)).call(quote, None) == 7

    return test


@pytest.mark.slow
def test_fallback():
    search = explore(quoting(), 1, only="refuse")
    assert (search.failure, search.no_verdict) == (None, "")
    assert search.summary()[:2] == ["0 of 1 faults survived", "1 led to a warning, or were accepted"]
    headline, *_, advice = search.notes()
    assert headline.startswith("warns with Unreachable at the call of shop discount")
    assert advice == '    if that is intended: @pytest.mark.swimring_accept("shop discount")'


@pytest.mark.slow
def test_accepted_call():
    summary = summary_of(quoting(), only="refuse", accepted=["shop discount", "unused"])
    assert "accepted: shop discount (5 trials left out" in summary
    assert "warns" not in summary
    assert "unused" not in summary


@pytest.mark.slow
def test_other_order():
    async def test(cluster):
        app = Service("seats")
        seats = [1, 2]

        @app.on("book")
        async def book(request: Request) -> int:
            await trio.sleep(0.01)
            return seats.pop(0)

        node = await start(cluster, app)
        assert await node.call(book, "ada") == 1
        assert await node.call(book, "bob") == 2

    assert verdict_of(test, "overlap at book+2 #1 with call 2") == "survived"


@pytest.mark.slow
def test_leaked_permit():
    async def test(cluster):
        app = Service("studio")
        holders = set()

        @app.on("render", idempotent=True)
        async def render(request: Request) -> bool:
            if holders - {request.key}:
                return False
            holders.add(request.key)
            await trio.sleep(0.01)
            holders.clear()
            return True

        node = await start(cluster, app)
        assert await node.call(render, "ada")
        assert await node.call(render, "bob")

    verdict = verdict_of(test, "abandon at render+5 #1 with call 2")
    assert verdict.startswith("fails with a caller that gives up for good")


@pytest.mark.slow
def test_broken_global():
    app = Service("shop")
    permits = [1]

    @app.on("act", idempotent=True)
    async def act(request: Request) -> None:
        permits.pop()
        await trio.sleep(0.01)
        permits.append(1)

    async def test(cluster):
        await (await start(cluster, app)).call(act, None)

    search = explore(test, 2, only="cancel")
    assert search.runs_only_once
    assert search.no_verdict.startswith("a fault leaves a global of the program broken")
    assert next(search.notes()).startswith("warns with a caller that gives up")
