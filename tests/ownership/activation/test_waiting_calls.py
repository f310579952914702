"""A call that waits for its key keeps its place, and shares one load with all other waiting calls."""

import math
from collections import Counter
from contextlib import suppress

import pytest
import trio

from swimring import OwnershipLost, Request, Service
from tests.support.simulation.quick_profile import QUICK


class Page:
    """One key, whose load takes a second. `outcomes` has how each call has ended, and when."""

    def __init__(self, *, queue_for=60, **options):
        app = self.app = Service("pages", queue_for=queue_for)
        self.loads = 0
        self.load_fails = False
        self.outcomes = Counter()

        async def load(key):
            self.loads += 1
            await trio.sleep(1)
            if self.load_fails:
                raise KeyError(key)
            return 0

        async def work(request: Request, takes: float) -> int:
            if takes:
                await trio.sleep(takes)
            return 0

        async def delete(request: Request, takes: float) -> None:
            await trio.sleep(0.1)
            await request.own.delete()
            await trio.sleep(takes)

        app.own_keys(int, initial=load, **{"replicas": 0} | options)
        self.handlers = {
            "write": app.on("write")(work),
            "read": app.on("read", shared=True)(work),
            "delete": app.on("delete")(delete),
        }

    async def start(self, cluster, *, is_open):
        [member] = await cluster.start(1, self.app, profile=QUICK, points=8)
        self.node = member.node
        if is_open:
            await self.node.call(self.handlers["write"], "k", 0)
            self.loads = 0

    async def play(self, *calls):
        """Make calls, each given by its time, its handler, the seconds that it takes, and those that it waits."""
        began = trio.current_time()

        async def call(at, name, takes=0, patience=60):
            await trio.sleep(at)
            outcome = "gave up"
            with trio.move_on_after(patience):
                try:
                    await self.node.call(self.handlers[name], "k", takes)
                    outcome = "ok"
                except KeyError:
                    outcome = "failed"
            self.outcomes[name, outcome, round(trio.current_time() - began)] += 1

        async with trio.open_nursery() as nursery:
            for arguments in calls:
                nursery.start_soon(call, *arguments)


new_or_deleted = pytest.mark.parametrize("deletion", [[], [(0, "delete")]], ids=["new", "deleted"])


@new_or_deleted
async def test_a_shared_read_waits_for_the_load_but_not_for_a_writer(cluster, deletion):
    page = Page()
    await page.start(cluster, is_open=bool(deletion))
    await page.play(*deletion, (0.01, "write", 5), (0.2, "read"))
    assert (page.loads, page.outcomes["read", "ok", 1], page.outcomes["write", "ok", 6]) == (1, 1, 1)


@new_or_deleted
async def test_a_failing_load_runs_once_for_all_calls_and_closes_its_key(cluster, deletion):
    page = Page(idle=math.inf)
    await page.start(cluster, is_open=bool(deletion))
    page.load_fails = True
    await page.play(*deletion, *[(0.01, "write")] * 5)
    assert (page.loads, page.outcomes["write", "failed", 1]) == (1, 5)
    assert page.node.ownership_statistics().scopes == 0


async def test_a_failing_load_leaves_the_running_handlers_alone(cluster):
    page = Page(one_at_a_time=False)
    await page.start(cluster, is_open=True)
    page.load_fails = True
    await page.play((0, "read", 3), (0, "delete", 2), (0.2, "write"))
    assert page.outcomes == {("write", "failed", 1): 1, ("delete", "ok", 2): 1, ("read", "ok", 3): 1}


async def test_a_load_goes_on_in_the_turn_of_a_caller_that_gives_up(cluster):
    page = Page()
    await page.start(cluster, is_open=True)
    await page.play((0, "delete"), (0.01, "write", 0, 0.8), (0.02, "write"))
    assert (page.loads, page.outcomes["write", "gave up", 1], page.outcomes["write", "ok", 1]) == (1, 1, 1)
    assert not list(page.node.ownership.held_turns())


@new_or_deleted
async def test_queue_for_does_not_count_the_load_of_calls_that_find_no_state(cluster, deletion):
    page = Page(queue_for=0.05)
    await page.start(cluster, is_open=bool(deletion))
    await page.play(*deletion, *[(0.15, "write")] * 5)
    assert page.outcomes["write", "ok", 1] == 5


async def load_slowly(_key):
    await trio.sleep(0.01)
    return 0


@pytest.mark.parametrize("one_at_a_time", [True, False])
@pytest.mark.parametrize(
    "options", [{}, {"durable": True}, {"initial": load_slowly}], ids=["memory", "durable", "load"]
)
async def test_casts_keep_their_order_behind_deletions(cluster, options, one_at_a_time):
    app = Service("carts")
    app.own_keys(int, one_at_a_time=one_at_a_time, **{"replicas": 0} | options)
    begun = []

    @app.on("event", once=False)
    async def event(request: Request, number: int) -> None:
        begun.append(number)
        with suppress(OwnershipLost):  # without the turn, it may have begun before a deletion
            async with request.own.turn():
                request.own.state += 1
                await (request.own.delete() if number % 5 == 4 else request.own.checkpoint())

    [member] = await cluster.start(1, app, profile=QUICK, points=8)
    for number in range(30):
        await member.node.cast({"ns": "carts", "cmd": "event", "key": "k", "number": number})
        if number % 7 == 0:
            await trio.sleep(0.004)
    await trio.sleep(1)
    assert begun == [*range(30)]


class TaskSteps(trio.abc.Instrument):
    count = 0

    def before_task_step(self, task):
        self.count += 1


async def test_a_deletion_costs_as_much_in_a_long_queue_as_in_a_short_one(cluster):
    app = Service("sessions")
    app.own_keys(int, durable=True)

    @app.on("end", once=True, cancellable=True)
    async def end(request: Request) -> None:
        request.own.state += 1
        await request.own.delete()

    async def steps_per_call(calls):
        steps = TaskSteps()
        trio.lowlevel.add_instrument(steps)
        async with trio.open_nursery() as nursery:
            for _ in range(calls):
                nursery.start_soon(member.node.call, end, calls)
        trio.lowlevel.remove_instrument(steps)
        return steps.count / calls

    [member] = await cluster.start(1, app, profile=QUICK, points=8)
    assert await steps_per_call(60) < 1.5 * await steps_per_call(10)
