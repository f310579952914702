"""Races that a serial run could share or excuse: of work in the background, of streams, and those that end in an error.

Each bug has sound programs beside it, whose tests fail in the same overlap.
"""

# ruff: noqa: ASYNC110 - these are programs as users write them
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio

from swimring import Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows
from tests.support.suite.explorations import explore, start, summary_of, verdict_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_recovery")]
further = pytest.mark.release

HALF_DONE = "one of two overlapping calls is refused, or sees the other half done"

# ---------------------------------------------------------------------------------------------- work in the background


def renting(body, *, waits="for the result", results=("rented", "taken"), signals=False):
    """Return a test in which ada and then bob ask for the only bike. A step runs ``body(riders, name)``."""

    async def test(cluster):
        flows = Workflows("rentals")
        payment = flows.signal("payment", int)
        riders = []

        async def decide(step: Step, name: str) -> str:
            return await body(riders, name)

        async def ride(step: Step, name: str) -> None:
            riders.append(name)

        @flows.workflow("rent")
        async def rent(run: WorkflowRun, name: str) -> str:
            result = await run.step(decide, name)
            if signals:
                await run.wait(payment)
                await run.step(ride, name)
            return result

        node = await start(cluster, flows)
        for name, result in zip(("ada", "bob"), results, strict=True):
            await rent.start(node, name, name)
            if signals:
                await payment.send(node, name, 5)
            elif waits == "by a sleep":
                assert name not in riders
                await trio.sleep(1)
            elif waits == "by polls":
                while (await flows.status(node, name)).status == "running":
                    await trio.sleep(0.02)
            elif waits == "by a stream":
                async with flows.watch(node, name) as statuses:
                    assert [info async for info in statuses]
            assert await rent.result(node, name) == result

    return test


async def checks_first(riders, name):
    is_free = not riders
    await trio.sleep(0.1)
    if is_free:
        riders.append(name)
    return "rented" if is_free else "taken"


async def checks_last(riders, name):
    await trio.sleep(0.1)
    if not riders:
        riders.append(name)
    return "rented" if name in riders else "taken"


def verdict_on_work(test):
    """Return the summary of the first overlap that holds work back for a rival."""
    search = explore(test, 0)
    search.search._agenda.drop(lambda fault: not fault.is_slow)
    search.search._most_trials = 1
    search.run()
    return "\n".join(search.summary())


@pytest.mark.parametrize(
    "waits", ["for the result", *(pytest.param(way, marks=further) for way in ("by polls", "by a stream"))]
)
def test_two_runs_that_take_one_thing_fail_and_the_second_may_rightly_win(waits):
    summary = verdict_on_work(renting(checks_first, waits=waits))
    assert summary.startswith("fails with an overlap")
    assert "work in the background waits there, and meanwhile another caller sends rentals rent 'bob'" in summary
    assert "1 of 1 faults survived" in verdict_on_work(renting(checks_last, waits=waits))


def test_two_runs_that_each_see_the_other_only_warn():
    async def counts_riders(riders, name):
        riders.append(name)
        await trio.sleep(0.1)
        return f"{len(riders)} riders"

    assert "warns with an overlap" in verdict_on_work(renting(counts_riders, results=("1 riders", "2 riders")))


def test_an_assertion_that_work_is_not_done_yet_fails_no_sound_run():
    assert "1 of 1 faults survived" in verdict_on_work(renting(checks_last, waits="by a sleep"))


@pytest.mark.parametrize("signals", [False, pytest.param(True, marks=further)])
def test_a_run_that_is_refused_because_of_a_step_that_another_undoes_is_no_finding(signals):
    async def declines_ada(riders, name):
        if "reserved" in riders:
            return "taken"
        riders.append("reserved")
        await trio.sleep(0.1)
        riders.remove("reserved")
        return "declined" if name == "ada" else "rented"

    assert HALF_DONE in verdict_on_work(renting(declines_ada, results=("declined", "rented"), signals=signals))


def selling(*, checks_again, loser="sold out"):
    """Return a test in which a handler starts each run. The runs only make calls, and a loser gets its money back."""

    async def test(cluster):
        flows = Workflows("sales")
        app = Service("shop")
        buyers = []
        payments = []

        @app.on("sold", idempotent=True)
        async def sold(request: Request) -> int:
            return len(buyers)

        @app.on("take", idempotent=True)
        async def take(request: Request) -> str:
            payments.append(request.key)
            if checks_again and buyers:
                payments.append("refund")
                return loser
            buyers.append(request.key)
            return f"number {len(buyers)}"

        @flows.workflow("sell")
        async def sell(run: WorkflowRun, name: str) -> str:
            if await run.call(sold, "lamp"):
                return "sold out"
            await run.sleep(3)
            return await run.call(take, name)

        @app.on("order", idempotent=True)
        async def order(request: Request, name: str) -> str:
            await sell.start(request.node, f"for {name}", name)
            return f"for {name}"

        node = await start(cluster, flows, app)
        for name, result in ("ada", "number 1"), ("bob", "sold out"):
            assert await sell.result(node, await node.call(order, "lamp", name)) == result
        assert await node.call(sold, "lamp") == 1
        assert payments == ["ada"]

    return test


def test_a_run_with_a_new_result_warns_if_a_call_shows_its_effect():
    assert "warns with an overlap" in verdict_on_work(selling(checks_again=False))


@pytest.mark.parametrize("loser", ["sold out", pytest.param("refunded", marks=further)])
def test_a_run_may_lose_and_undo_what_it_has_done(loser):
    assert HALF_DONE in verdict_on_work(selling(checks_again=True, loser=loser))


def booking(*, refunds, looks_at="a fake"):
    """Return a test of runs without a result. Only the log of the bank shows what they have done."""

    async def test(cluster):
        flows = Workflows("bookings")
        app = Service("hotel")
        guests = []
        log = []

        @app.on("guests", idempotent=True)
        async def count_guests(request: Request) -> int:
            return len(guests)

        @app.on("statement", idempotent=True)
        async def statement(request: Request) -> list[str]:
            return log

        async def note(step: Step, text: str) -> None:
            log.append(text)

        async def move_in(step: Step, name: str) -> bool:
            guests.append(name)
            return len(guests) == 1

        @flows.workflow("book")
        async def book(run: WorkflowRun, name: str) -> None:
            if await run.call(count_guests, "attic"):
                return
            await run.step(note, f"charge {name}")
            if not await run.step(move_in, name) and refunds:
                await run.step(note, f"refund {name}")

        node = await start(cluster, flows, app)
        for name in "ada", "bob":
            await book.start(node, name, name)
            await book.result(node, name)
        assert (log if looks_at == "a fake" else await node.call(statement, "bank")) == ["charge ada"]

    return test


def test_a_run_without_a_result_may_lose_and_pay_back():
    assert HALF_DONE in verdict_on_work(booking(refunds=True))


def test_a_refund_that_a_call_shows_only_warns():
    assert "warns with an overlap" in verdict_on_work(booking(refunds=True, looks_at="a call"))


def test_a_race_that_only_a_fake_shows_warns_with_the_line_of_the_workflow_and_without_its_times():
    summary = verdict_on_work(booking(refunds=False))
    assert "warns with an overlap" in summary
    assert "the last call was awaited in book, at test_explored_races.py:" in summary
    assert "datetime" not in summary


def test_two_runs_that_check_before_their_signals_warn():
    async def only_checks(riders, name):
        is_free = not riders
        await trio.sleep(0.1)
        return "rented" if is_free else "taken"

    summary = verdict_on_work(renting(only_checks, signals=True))
    assert "warns with an overlap" in summary
    assert "in either order, the calls give other results" in summary


# ------------------------------------------------------------------------------------------------------------- streams


def listing(produce, change, *, reads="to the end"):
    """Return a test that reads the items of ``produce(names)``, and then calls ``change(names, "bob")``."""

    async def test(cluster):
        app = Service("club")
        names = ["ada", "bob", "cy", "dan"]

        @app.on("members", idempotent=True)
        async def members(request: Request) -> AsyncIterator[Any]:
            async for item in produce(names):
                yield item

        @app.on("edit")
        async def edit(request: Request, name: str) -> None:
            change(names, name)

        node = await start(cluster, app)
        async with (node.follow if reads == "as a follower" else node.open)(members, "all") as items:
            if reads == "one item":
                await anext(items)
            else:
                assert [item async for item in items] == usual
        await node.call(edit, None, "bob")

    async def collect():
        return [item async for item in produce(["ada", "bob", "cy", "dan"])]

    usual = trio.run(collect, clock=trio.testing.MockClock(autojump_threshold=0))
    return test


async def by_offset(names):
    offset = 0
    while page := names[offset : offset + 2]:
        yield page
        offset += 2
        await trio.sleep(0.01)


async def by_name(names):
    last = ""
    while page := [name for name in sorted(names) if name > last][:2]:
        yield page
        last = page[-1]
        await trio.sleep(0.01)


async def with_total(names):
    total = 0
    async for page in by_name(names):
        yield page
        total += len(page)
    yield total


def add_two_in_front(names, _name):
    names[:0] = "abe", "abi"


def replace_by_eve(names, name):
    names.remove(name)
    names.append("eve")


def verdict_on_stream(test):
    return summary_of(test, 1, only="overlap")


@pytest.mark.parametrize(("change", "reads"), [(list.remove, "to the end"), (add_two_in_front, "as a follower")])
def test_a_stream_that_skips_or_repeats_an_item_fails(change, reads):
    summary = verdict_on_stream(listing(by_offset, change, reads=reads))
    assert summary.startswith("fails with an overlap")
    assert "the stream skips or repeats an item" in summary


def test_a_stream_may_have_the_items_of_the_later_state():
    assert "1 of 1 faults survived" in verdict_on_stream(listing(by_name, lambda names, _: names.remove("dan")))


@pytest.mark.parametrize("produce", [by_name, with_total])
def test_a_stream_may_have_old_items_beside_new_ones(produce):
    assert HALF_DONE in verdict_on_stream(listing(produce, replace_by_eve))


def test_a_stream_may_repeat_the_item_that_the_call_moves():
    async def in_two_parts(names):
        yield [name for name in names if name in {"ada", "bob"} and f"{name} is old" not in names]
        await trio.sleep(0.01)
        yield [name.removesuffix(" is old") for name in names if name not in {"ada", "bob"}]

    assert HALF_DONE in verdict_on_stream(listing(in_two_parts, lambda names, name: names.append(f"{name} is old")))


def test_a_stream_of_values_may_show_one_at_its_old_place_and_at_its_new_one():
    async def seats(names):
        for seat in range(3):
            yield "taken" if names[seat] == "ada" else "free"
            await trio.sleep(0.01)

    assert HALF_DONE in verdict_on_stream(listing(seats, lambda names, _: names.insert(2, names.pop(0))))


def test_a_call_may_stop_a_stream():
    async def until_stopped(names):
        known = len(names)
        for word in "once", "upon":
            if len(names) == known:
                yield word
            await trio.sleep(0.01)

    assert HALF_DONE in verdict_on_stream(listing(until_stopped, list.append))


@pytest.mark.parametrize(("reads", "is_named"), [("one item", True), ("to the end", False)])
def test_the_summary_names_a_stream_that_no_call_overlaps(reads, is_named):
    summary = summary_of(listing(by_name, list.remove, reads=reads), 1)
    assert ("not tried: overlaps of a call with the stream club members 'all'" in summary) == is_named


def listing_last(produce, *, counts=False):
    """Return a test that adds names, removes one, perhaps counts them, and only then reads ``produce(names)``."""

    async def test(cluster):
        app = Service("club")
        names = []

        @app.on("members", idempotent=True)
        async def members(request: Request) -> AsyncIterator[list[str]]:
            async for page in produce(names):
                yield page

        @app.on("join")
        async def join(request: Request, name: str) -> None:
            names.append(name)

        @app.on("leave")
        async def leave(request: Request, name: str) -> str:
            names.remove(name)
            return "bye"

        @app.on("count", idempotent=True)
        async def count(request: Request) -> int:
            await trio.sleep(0.01)
            return len(names)

        node = await start(cluster, app)
        for name in "ada", "bob", "cy", "dan":
            await node.call(join, "all", name)
        assert await node.call(leave, "all", "bob") == "bye"
        if counts:
            assert await node.call(count, "all") == 3
        async with node.open(members, "all") as pages:
            assert [name async for page in pages for name in page] == ["ada", "cy", "dan"]

    return test


async def as_snapshot(names):
    async for page in by_offset([*names]):
        yield page


async def each_state(names):
    sent = None
    for _ in range(2):
        if names != sent:
            sent = [*names]
            yield sent
        await trio.sleep(0.01)


async def until_three(names):
    await trio.sleep(0.01)
    while len(names) != 3:
        await trio.sleep(30)
    yield names


@pytest.mark.parametrize("counts", [False, True])
def test_a_stream_that_skips_an_item_beside_the_write_before_it_fails(counts):
    summary = verdict_on_stream(listing_last(by_offset, counts=counts))
    assert summary.startswith("fails with an overlap")
    assert "#1 with call 5" in summary
    assert "only then is the earlier call club leave 'all'" in summary
    assert "the stream skips or repeats an item" in summary


@pytest.mark.parametrize(
    ("produce", "verdict"),
    [
        (by_name, "1 of 1 faults survived"),
        (as_snapshot, "1 of 1 faults survived"),
        (until_three, "1 of 1 faults survived"),
        (each_state, HALF_DONE),
    ],
)
def test_a_sound_stream_may_lack_the_write_before_it(produce, verdict):
    search = explore(listing_last(produce), 1, only="overlap", is_strict=True)
    assert verdict in "\n".join(search.summary())
    assert [*search.notes()] == []


# --------------------------------------------------------------------------------------------- races that end in errors


class Busy(Exception):
    pass


def printing(error, *, users=("ada", "bob"), is_declared=False):
    """Return a test of a printer that raises ``error`` for a second caller."""

    async def test(cluster):
        app = Service("office")
        if is_declared:
            app.errors.declare(error)
        jobs = []

        @app.on("print")
        async def print_page(request: Request) -> None:
            if jobs:
                raise error
            jobs.append(request.key)
            await trio.sleep(0.01)
            jobs.clear()

        node = await start(cluster, app)
        for user in users:
            await node.call(print_page, user if len(users) > 1 else None)

    return test


@pytest.mark.parametrize(("error", "users"), [(Busy, ("ada", "bob")), (PermissionError, ("ada",))])
def test_an_undeclared_error_that_only_an_overlap_raises_warns_even_in_a_strict_search(error, users):
    search = explore(printing(error, users=users), 1, only="overlap", is_strict=True)
    assert search.failure is None
    notes = "\n".join(search.notes())
    assert f"one of the calls raises {error.__name__}, but not if they come one after the other" in notes
    assert 'swimring_accept("office print")' in notes


def test_the_warning_of_an_undeclared_error_can_be_accepted():
    search = explore(printing(Busy), 1, only="overlap", accepted=["office print"])
    assert [*search.notes()] == ["accepted: office print (1 trial left out)"]


def test_a_declared_error_is_an_honest_refusal():
    assert verdict_of(printing(Busy, is_declared=True), "overlap at print_page+5 #1 with call 2") == HALF_DONE


def test_an_undeclared_error_that_a_serial_order_raises_too_is_no_finding():
    async def test(cluster):
        app = Service("shop")
        sold = []

        @app.on("buy")
        async def buy(request: Request) -> None:
            await trio.sleep(0.01)
            if sold:
                raise ValueError("sold out")
            sold.append(request.key)

        node = await start(cluster, app)
        await node.call(buy, "ada")
        with pytest.raises(ValueError, match="sold out"):
            await node.call(buy, "bob")

    assert verdict_of(test, "overlap at buy+2 #1 with call 2") == "survived"
