"""A durable reminder keeps its row for as long as its handler runs, and reads at other nodes do not end it."""

from __future__ import annotations

import itertools
import math
from contextlib import asynccontextmanager

import pytest
import trio

from swimring import InvalidRequest, Reminder, Request, Service
from swimring.ownership.durable.reservations import Reservations
from swimring.ownership.durable.storage_client import ATTEMPT_LASTS
from swimring.ownership.reminders.due_scan import SCAN_INTERVAL
from swimring.recipes import Run, Schedule
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK


@asynccontextmanager
async def two_nodes(service, key, *others):
    """Yield a cluster, the owner of ``key`` and the other node."""
    async with open_sim_cluster(rules=()) as cluster:
        nodes = await cluster.start(2, service, *others, profile=QUICK, points=8, gradual=False)
        await cluster.settled()
        yield cluster, *sorted(nodes, key=lambda one: one is not cluster.owner_of(key, service=service.name))


@pytest.mark.invariant
@pytest.mark.three_cases
def test_a_job_that_saves_runs_once_although_both_sides_of_a_partition_poll_it(seed):
    jobs, starts = Schedule("jobs", durable=True), []
    step, poll_every = dice("job", seed).choice((4, 12)), (3, math.inf, 7)[seed % 3]

    @jobs.run("import", every=300 * 86_400)
    async def import_pages(run: Run) -> None:
        starts.append(run.attempt)
        for page in range(run.saved or 0, 60 // step):
            await trio.sleep(step)
            await run.save(page + 1)

    async def main():
        async with two_nodes(jobs, "import") as (cluster, owner, other):
            await jobs.start(other.node, "import")
            await trio.sleep(dice("cut", current_seed()).uniform(0.5, 10))
            progress = []
            with cluster.partition(owner, other), trio.move_on_after(70):
                for node in itertools.cycle((other, owner)):
                    await trio.sleep(poll_every)
                    status = await jobs.status(node.node, "import")
                    progress.append(math.inf if status.last else status.running.saved or 0)
            assert progress == sorted(progress)
            assert (await jobs.status(other.node, "import")).last.error == ""

    run_simulation(main, seed=seed)
    assert starts == [1]


def ticker(*, again: float, work: float):
    """Return a service whose reminder counts, sets itself anew and goes on working, with the times of its attempts."""
    app, attempts = Service("ticker"), []
    counts = app.own_keys(int, durable=True)

    @counts.on_reminder("tick", once=False)
    async def tick(request: Request, _reminder: Reminder) -> None:
        attempts.append(times := [trio.current_time(), math.inf])
        try:
            request.own.state += 1
            await request.own.remind("tick", after=again)
            await trio.sleep(work)
        finally:
            times[1] = trio.current_time()

    @app.on("start", once=True, cancellable=True)
    async def start(request: Request) -> None:
        await request.own.remind("tick", after=0)

    @app.on("peek", idempotent=True, shared=True)
    async def peek(request: Request) -> int:
        return request.own.view

    @app.on("set", idempotent=True)
    async def set_to(request: Request, value: int, how: str) -> None:
        if how == "raise":
            raise ValueError(f"it is {request.own.state}")
        request.own.state = value
        if how == "checkpoint":
            await request.own.checkpoint()

    return app, start, peek, set_to, attempts


@pytest.mark.loses_data_on_purpose
@pytest.mark.quick
@pytest.mark.parametrize("again", [0, 3600])
@pytest.mark.parametrize("how", ["checkpoint", "change"])
def test_reads_leave_a_running_reminder_alone_and_an_idempotent_write_takes_its_key(again, how):
    app, start, peek, set_to, attempts = ticker(again=again, work=500)

    async def main():
        async with two_nodes(app, "k") as (cluster, owner, other):
            await owner.node.call(start, "k")
            with cluster.partition(owner, other):
                await trio.sleep(40)
                assert await other.node.call(peek, "k") == 1
                with pytest.raises(ValueError, match="it is 1"):
                    await other.node.call(set_to, "k", 7, "raise")
                await trio.sleep(10)
                assert [end for _, end in attempts] == [math.inf]
                await other.node.call(set_to, "k", 7, how)
                await trio.sleep(10)
                assert attempts[0][1] < math.inf
                assert await owner.node.call(peek, "k") == 7

    run_simulation(main, seed=0)


def test_a_cycle_of_calls_through_a_reserved_row_is_refused_at_once():
    app, start, *_, attempts = ticker(again=3600, work=500)
    desk = Service("desk")
    desk.own_keys(int, replicas=0)

    @desk.on("enter")
    async def enter(request: Request) -> None:
        await request.node.call(call_back, "k", request.key)

    @app.on("call_back", idempotent=True)
    async def call_back(request: Request, caller: str) -> None:
        await request.node.call(enter, caller)

    async def main():
        async with two_nodes(app, "k", desk) as (cluster, owner, other):
            await owner.node.call(start, "k")
            with cluster.partition(owner, other):
                await trio.sleep(40)
                with trio.fail_after(5), pytest.raises(InvalidRequest, match="calls its own key"):
                    await other.node.call(enter, "d")
                assert [end for _, end in attempts] == [math.inf]  # so the handler has run without a lease

    run_simulation(main, seed=0)


@pytest.mark.parametrize(("again", "work"), [(1, 0), (0, 500)], ids=["between attempts", "during an attempt"])
def test_a_reminder_that_sets_itself_anew_goes_on_at_once_after_a_planned_move(again, work):
    app, start, _, _, attempts = ticker(again=again, work=work)

    async def main():
        async with two_nodes(app, "k") as (_, owner, _):
            await owner.node.call(start, "k")
            await trio.sleep(20.5)
            before = len(attempts)
            await owner.node.cordon()
            await trio.sleep(12)
            assert len(attempts) > before

    run_simulation(main, seed=0)


@pytest.mark.parametrize(("name", "saves"), [("tick", 3), ("other", 4)])
async def test_ends_attempt_saves_a_commit_but_only_the_running_reminder_gives_up_its_row(cluster, name, saves):
    app = Service("ticker")
    counts = app.own_keys(int, durable=True)

    @counts.on_reminder("tick", once=False)
    @counts.on_reminder("other", once=False)
    async def tick(request: Request, _reminder: Reminder) -> None:
        await request.own.remind(name, after=3600, ends_attempt=True)
        due_in.append(cluster.database.rows["ticker", b"k"].due_in)

    @app.on("start", once=True, cancellable=True)
    async def start(request: Request) -> None:
        await request.own.remind("tick", after=0)

    [one], due_in = await cluster.start(1, app), []
    await one.node.call(start, "k")
    await trio.sleep(5)
    assert due_in == [pytest.approx(3600 if name == "tick" else 30, abs=1)]
    assert one.node.ownership_statistics().storage.statements["save"].keys == saves


def test_after_a_short_outage_a_node_does_not_wait_for_its_own_reservation():
    app, start, _, _, attempts = ticker(again=0, work=500)

    async def main():
        async with two_nodes(app, "k") as (cluster, owner, _):
            await owner.node.call(start, "k")
            await trio.sleep(9)
            with cluster.storage_away():
                await trio.sleep(8)
            back = trio.current_time()
            await trio.sleep(30)
            return back

    back = run_simulation(main, seed=0)
    (_, ended), (began, _) = attempts
    assert ended < back < began < back + SCAN_INTERVAL


async def lose_a_lease_to_a_node_that_reserves_the_row():
    """Return the attempts of a reminder that another node takes over, unseen by the node whose lease has failed."""
    app, start, _, set_to, attempts = ticker(again=0, work=500)
    async with two_nodes(app, "k") as (cluster, owner, other):
        await owner.node.call(start, "k")
        with cluster.partition(owner, other):
            await trio.sleep(12)
            await other.node.call(set_to, "k", 7, "checkpoint")
            await trio.sleep(100)
            return [list(times) for times in attempts]


def test_a_node_whose_lease_has_failed_waits_for_the_reservation_of_another_node():
    (_, ended), (began, goes_on_until) = run_simulation(lose_a_lease_to_a_node_that_reserves_the_row, seed=0)
    assert (ended <= ATTEMPT_LASTS <= began, goes_on_until) == (True, math.inf)


def test_a_node_that_took_any_fence_for_its_own_would_not_wait_for_that_reservation(monkeypatch):
    monkeypatch.setattr(Reservations, "has_failed_here", lambda keys, state_key, _fence: state_key in keys._failed)
    _, (began, _), *_ = run_simulation(lose_a_lease_to_a_node_that_reserves_the_row, seed=0)
    assert began < ATTEMPT_LASTS
