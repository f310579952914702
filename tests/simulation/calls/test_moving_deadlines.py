"""A handler follows the deadline of its caller's scopes when the program puts it off."""

import math
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress

import pytest
import trio

from swimring import DeadlineExceeded, Request, Service
from swimring.calls.tasks.call_scopes import scopes_around
from swimring.instrument import Instrument
from tests.support.calls.caller_and_servers import with_a_caller

app = Service("clock")
TEN = list(range(10))


@app.on("ticks")
async def ticks(request: Request) -> AsyncIterator[int]:
    for number in TEN:
        await trio.sleep(1)
        yield number


@app.on("proxy")
async def proxy(request: Request) -> AsyncIterator[int]:
    async with request.node.peer("n2").open(ticks) as items:
        async for item in items:
            yield item


@app.on("hang")
async def hang(request: Request) -> None:
    await trio.sleep_forever()


OPENINGS = {
    "open": lambda node: node.open(ticks),
    "follow": lambda node: node.follow(ticks),
    "proxy": lambda node: node.peer("n1").open(proxy),
}


async def read_until_idle(opening):
    found = []
    with trio.fail_after(3) as scope:
        async with opening() as items:
            async for item in items:
                found.append(item)
                scope.relative_deadline = 3
    return found


@pytest.mark.parametrize("way", OPENINGS)
def test_an_idle_time_out_spares_a_healthy_stream(way, seed):
    @with_a_caller(app, servers=2, seed=seed)
    async def _(caller, cluster):
        assert await read_until_idle(lambda: OPENINGS[way](caller)) == TEN


def test_a_follow_that_opens_again_sends_the_deadline_of_that_moment():
    @with_a_caller(app, servers=2)
    async def _(caller, cluster):
        with trio.fail_after(3) as scope:
            async with caller.follow(ticks, "k") as items:
                scope.deadline += 100
                assert [await anext(items) for _ in range(5)] == TEN[:5]
                cluster.owner_of("k", app).crash()
                assert [item async for item in items] == TEN


def test_without_the_private_names_of_trio_the_first_deadline_holds(monkeypatch):
    for name, module in list(sys.modules.items()):
        if name.startswith("swimring.") and vars(module).get("scopes_around") is scopes_around:
            monkeypatch.setattr(module, "scopes_around", lambda _task: scopes_around(object()))

    @with_a_caller(app)
    async def _(caller, cluster):
        with pytest.raises(DeadlineExceeded):
            await read_until_idle(lambda: caller.open(ticks))


def test_the_limit_of_within_does_not_move_with_the_scope():
    @with_a_caller(app)
    async def _(caller, cluster):
        began = trio.current_time()
        with pytest.raises(trio.TooSlowError):
            await read_until_idle(lambda: caller.within(6).open(ticks))
        assert trio.current_time() - began == pytest.approx(6, abs=0.1)


async def read_all(node, found, task_status=trio.TASK_STATUS_IGNORED):
    async with node.open(ticks) as items:
        task_status.started()
        try:
            while (item := await anext(items, None)) is not None:
                found.append(item)
        except DeadlineExceeded:
            found.append("late")


@pytest.mark.parametrize(("later", "expected"), [(0, [0, 1, "late"]), (1, [0, 1, 2, "late"]), (math.inf, TEN)])
def test_a_limit_around_only_the_start_of_a_task_counts_as_it_was_left(later, expected):
    @with_a_caller(app)
    async def _(caller, cluster):
        found = []
        async with trio.open_nursery() as nursery:
            with trio.fail_after(2.5) as scope:
                await nursery.start(read_all, caller, found)
                scope.deadline += later
        assert found == expected


def test_a_limit_around_only_the_opening_ends_the_handler():
    @with_a_caller(app)
    async def _(caller, cluster):
        async with AsyncExitStack() as stack:
            with trio.fail_after(0.5):
                items = await stack.enter_async_context(caller.open(ticks))
            with pytest.raises(DeadlineExceeded):
                await anext(items)


@pytest.mark.parametrize("next_limit", [1.0, math.inf])
def test_a_call_that_outlives_its_handler_takes_no_deadline_from_the_next_call_of_that_worker(next_limit):
    starter, found, nurseries = Service("starter"), [], []

    @starter.on("start")
    async def start(request: Request) -> None:
        await nurseries[0].start(read_all, request.node, found)

    @starter.on("wait")
    async def wait(request: Request) -> None:
        await trio.sleep(20)

    @with_a_caller(app, starter)
    async def _(caller, cluster):
        async with trio.open_nursery() as nursery:
            nurseries.append(nursery)
            await caller.within(2.5).call(start)
            with trio.move_on_after(next_limit):
                async with trio.open_nursery() as calls:
                    for _ in range(10):  # one for each idle worker
                        calls.start_soon(caller.call, wait)
        assert found == [0, 1, "late"]


class Outcomes(Instrument):
    traced = True

    def __init__(self):
        self.seen = []

    def span_started(self, span):
        return span.ns == app.name

    def span_ended(self, span, outcome):
        self.seen.append(outcome)

    def call_finished(self, ns, cmd, key, outcome, seconds):
        if ns == app.name:
            self.seen.append(outcome)


@pytest.mark.parametrize(("cancel_after", "expected"), [(5, "cancelled"), (9, "DeadlineExceeded")])
def test_observers_judge_a_cancellation_by_the_moved_deadline(cancel_after, expected):
    outcomes = Outcomes()

    @with_a_caller(app)
    async def _(caller, cluster):
        async def move_and_cancel():
            await trio.sleep(1)
            scope.deadline += 5
            await trio.sleep(cancel_after)
            scope.cancel()

        caller._instruments.add(outcomes)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(move_and_cancel)
            with trio.move_on_after(3) as scope, suppress(DeadlineExceeded):
                await caller.call(hang, "k")

    assert outcomes.seen == 3 * [expected]  # the attempt, the call and its span
