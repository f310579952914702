"""Jobs, as their users declare and see them."""

from __future__ import annotations

import logging
import os
import sys
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring import ConfigError, LocalProtocolError, Overloaded
from swimring.recipes import KeyValue, NoSuchJob, Run, Schedule
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.rare_probes import RARE_PROBES
from tests.support.simulation.simulated_nodes import PORT, in_virtual_time, node_at, simulated
from tests.support.state.counter_cluster import grown

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


class Jobs:
    """A schedule with one job that does what a test passes, and a record of its runs."""

    def __init__(self, cron: str = "", **options: Any) -> None:
        self.jobs = Schedule("jobs", time_zone="Europe/Zurich", replicas=1)
        self.runs: list[Run] = []
        self.began: list[float] = []
        self.does: Callable[[Run], Awaitable[None]] | None = None

        @self.jobs.run("nightly", cron, **options)
        async def nightly(run: Run) -> None:
            self.runs.append(run)
            self.began.append(trio.current_time())
            if self.does is not None:
                await self.does(run)


@simulated
async def test_a_job_runs_at_its_times_on_one_of_the_nodes(network: SimulatedNetwork) -> None:
    app = Jobs("*/2 * * * *")
    async with (
        node_at(network, "a", app.jobs, profile=RARE_PROBES) as a,
        node_at(network, "b", app.jobs, join=[f"a:{PORT}"], profile=RARE_PROBES),
    ):
        await trio.sleep(360)
        assert [run.due.minute % 2 for run in app.runs] == [0] * 3
        assert [run.due - app.runs[0].due for run in app.runs] == [timedelta(minutes=2 * one) for one in range(3)]
        assert {(run.attempt, run.missed, run.saved) for run in app.runs} == {(1, 0, None)}
        found = await app.jobs.statuses(a)
        assert list(found) == ["nightly"]
        assert found["nightly"].next == app.runs[-1].due + timedelta(minutes=2)
        assert found["nightly"].next.utcoffset() == app.runs[0].due.utcoffset() != timedelta(0)
        assert found["nightly"].last
        assert (found["nightly"].last.due, found["nightly"].last.error) == (app.runs[-1].due, "")
        assert found["nightly"].last.due.utcoffset() == app.runs[0].due.utcoffset()


@simulated
@pytest.mark.crashes_on_purpose
async def test_a_job_is_seen_while_it_runs_and_its_error_afterwards(network: SimulatedNetwork) -> None:
    app = Jobs(every=86_400)

    async def work(run: Run) -> None:
        await run.save({"rows": 5})
        await trio.sleep(100)
        raise ValueError("no more rows")

    app.does = work
    async with node_at(network, "a", app.jobs) as node:
        await trio.sleep(1)
        await app.jobs.start(node, "nightly")
        await trio.sleep(50)
        status = await app.jobs.status(node, "nightly")
        assert status
        assert status.running
        assert (status.running.node, status.running.saved, status.last) == ("a", {"rows": 5}, None)
        await trio.sleep(100)
        status = await app.jobs.status(node, "nightly")
        assert status
        assert status.last
        assert (status.running, status.last.error) == (None, "ValueError: no more rows")
        assert status.last.ended
        assert status.last.ended - status.last.began == timedelta(seconds=100)
        assert len(app.runs) == 1


@simulated
async def test_what_is_started_or_due_during_a_run_comes_after_it_once(network: SimulatedNetwork) -> None:
    app = Jobs(every=60)

    async def work(run: Run) -> None:
        await trio.sleep(200 if len(app.runs) == 1 else 0)

    app.does = work
    async with node_at(network, "a", app.jobs) as node:
        await trio.sleep(1)
        await app.jobs.start(node, "nightly")
        await trio.sleep(10)
        for _ in range(3):
            await app.jobs.start(node, "nightly")
        await trio.sleep(195)
        assert app.began[1] - app.began[0] == pytest.approx(200, abs=1)
        assert 2 <= len(app.runs) <= 3
        assert sum(run.missed for run in app.runs) >= 2
        with pytest.raises(NoSuchJob, match="no job 'daily'"):
            await app.jobs.start(node, "daily")
        assert await app.jobs.status(node, "daily") is None
        assert list(await app.jobs.statuses(node)) == ["nightly"]
        assert list(await node.request({"ns": app.jobs.name, "cmd": "statuses"})) == ["nightly"]


@in_virtual_time
async def test_a_run_goes_on_from_what_it_saved_when_its_node_is_killed_or_leaves() -> None:
    app = Jobs(every=86_400)
    steps: list[tuple[str, int]] = []

    async def work(run: Run) -> None:
        for step in range(run.saved or 0, 10):
            steps.append((run.node.name, step))
            await run.save(step + 1)
            await trio.sleep(10)

    app.does = work
    async with open_sim_cluster(seed=5) as cluster:
        await cluster.start(4, app.jobs)
        await grown(cluster)
        await app.jobs.start(cluster.nodes[0].node, "nightly")
        await trio.sleep(35)
        cluster.owner_of("nightly", app.jobs).crash()
        await trio.sleep(35)
        await cluster.owner_of("nightly", app.jobs).drain()
        await trio.sleep(60)
        assert [step for _, step in steps] == list(range(10))
        assert len({node for node, _ in steps}) == 3
        assert [run.attempt for run in app.runs] == [1, 2, 3]
        fences = [run.fence.number for run in app.runs]
        assert fences == sorted(set(fences))
        assert len({run.due for run in app.runs}) == 1


@in_virtual_time
async def test_a_job_that_ends_its_nodes_rests_and_is_started_by_hand() -> None:
    app = Jobs(every=60)
    async with open_sim_cluster(seed=6) as cluster:
        await cluster.start(5, app.jobs, profile=RARE_PROBES)
        await cluster.settled()

        async def kill(run: Run) -> None:
            next(one for one in cluster.running if one.name == run.node.name).crash()
            await trio.sleep_forever()

        app.does = kill
        await trio.sleep(500)
        assert [run.attempt for run in app.runs] == [1, 2, 3, 4]  # its parked reminder has come back once
        app.does = None
        await app.jobs.start(cluster.running[0].node, "nightly")
        await trio.sleep(1)
        assert (app.runs[4].attempt, app.runs[4].due) == (5, app.runs[0].due)
        await trio.sleep(120)
        assert {run.attempt for run in app.runs[5:]} == {1}


@in_virtual_time
async def test_a_run_that_gets_on_does_not_rest() -> None:
    app = Jobs(every=86_400)
    async with open_sim_cluster(seed=9) as cluster:
        await cluster.start(6, app.jobs)
        await grown(cluster)

        async def work(run: Run) -> None:
            done = run.saved or []
            for _ in range(2):
                done.append(run.attempt)
                await run.save(done)
            if run.attempt < 5:
                next(one for one in cluster.running if one.name == run.node.name).crash()
                await trio.sleep_forever()

        app.does = work
        await app.jobs.start(cluster.nodes[0].node, "nightly")
        await trio.sleep(60)
        assert app.runs[-1].saved == [1, 1, 2, 2, 3, 3, 4, 4, 5, 5]
        status = await app.jobs.status(cluster.running[0].node, "nightly")
        assert status
        assert status.last
        assert (status.last.attempt, status.running) == (5, None)


@in_virtual_time
async def test_progress_counts_only_when_it_is_saved() -> None:
    app = Jobs(every=86_400)
    async with open_sim_cluster(seed=5) as cluster:
        await cluster.start(3, app.jobs)
        await grown(cluster)

        async def work(run: Run) -> None:
            if len(app.runs) == 1:
                await run.save(["one"])
                run.saved.append("two")
                await trio.sleep_forever()

        app.does = work
        await app.jobs.start(cluster.nodes[0].node, "nightly")
        await trio.sleep(1)
        await app.jobs.start(cluster.nodes[0].node, "nightly")  # it keeps the state of the job
        cluster.owner_of("nightly", app.jobs).crash()
        await trio.sleep(10)
        assert [run.saved for run in app.runs] == [["one", "two"], ["one"], None]


async def leave(_: Run) -> None:
    sys.exit("no rows")


async def fail_in_nursery(_: Run) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leave, _)
        await trio.sleep_forever()


async def interrupt(_: Run) -> None:
    raise KeyboardInterrupt


class Unprintable(Exception):
    def __str__(self) -> str:
        return self.args[0]


async def fail_without_text(_run: Run) -> None:
    raise Unprintable(404)


async def name_a_file(_: Run) -> None:
    raise ValueError(os.fsdecode(b"caf\xe9"))


@pytest.mark.parametrize(
    ("does", "error"),
    [
        (leave, "SystemExit: no rows"),
        (fail_in_nursery, "SystemExit: no rows"),
        (interrupt, "KeyboardInterrupt"),
        (fail_without_text, "Unprintable"),
        (name_a_file, "ValueError: caf\\udce9"),
    ],
)
@simulated
async def test_a_run_that_raises_has_failed_and_is_not_repeated(
    network: SimulatedNetwork, does: Callable[[Run], Awaitable[None]], error: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "swimring.recipes")  # pytest-xdist dies of a report with half a character
    app = Jobs(every=86_400)
    app.does = does
    async with node_at(network, "a", app.jobs) as node:
        await trio.sleep(1)
        await app.jobs.start(node, "nightly")
        await trio.sleep(100)
        status = await app.jobs.status(node, "nightly")
        assert status
        assert status.last
        assert (status.running, status.last.error, len(app.runs)) == (None, error, 1)


def test_a_run_whose_job_has_moved_has_not_failed(caplog: pytest.LogCaptureFixture) -> None:
    app = Jobs(every=86_400)

    async def work(run: Run) -> None:
        while True:
            await run.save((run.saved or 0) + 1)
            await trio.sleep(0.1)

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3, app.jobs)
            await grown(cluster)
            await app.jobs.start(nodes[0].node, "nightly")
            await trio.sleep(5)
            owner = cluster.owner_of("nightly", app.jobs)
            with cluster.partition([owner], [one for one in nodes if one is not owner]):
                await trio.sleep(20)
            await trio.sleep(10)

    app.does = work
    run_simulation(scenario, seed=1)
    assert [run.attempt for run in app.runs][:2] == [1, 2]
    assert "job.failed" not in {getattr(one, "event", "") for one in caplog.records}


@in_virtual_time
async def test_jobs_go_on_when_all_copies_of_their_state_are_lost() -> None:
    app = Jobs(every=60)
    async with open_sim_cluster(seed=8) as cluster:
        await cluster.start(3, app.jobs)
        await grown(cluster)
        owner = cluster.owner_of("nightly", app.jobs)
        copies = {owner.name, *(one.name for one in owner.node.replicas("nightly", 1, service="jobs"))}
        last = next(one for one in cluster.running if one.name not in copies)
        for one in cluster.running:
            if one is not last:
                one.crash()
        before = len(app.runs)
        await trio.sleep(150)
        assert len(app.runs) >= before + 2
        assert {run.node.name for run in app.runs[before:]} == {last.name}


@in_virtual_time
async def test_a_new_program_changes_adds_and_removes_jobs() -> None:
    old, new = Jobs(every=86_400), Jobs(every=60)

    @old.jobs.run("removed", every=60)
    async def removed(run: Run) -> None: ...

    @new.jobs.run("added", every=60)
    async def added(run: Run) -> None: ...

    async with open_sim_cluster(seed=7) as cluster:
        before = await cluster.start(2, old.jobs)
        await cluster.settled()
        assert set(await old.jobs.statuses(before[0].node)) == {"nightly", "removed"}
        (after,) = await cluster.start(1, new.jobs)
        await cluster.settled()
        for one in before:
            await one.drain()
        await trio.sleep(180)
        assert 2 <= len(new.runs) <= 3
        assert old.runs == []
        after.node.host.clock.skew += 2 * 86_400  # type: ignore[attr-defined] # a simulated host
        await trio.sleep(120)
        assert set(await new.jobs.statuses(after.node)) == {"nightly", "added"}


@simulated
async def test_progress_that_cannot_be_committed_is_refused_and_leaves_the_last_one(network: SimulatedNetwork) -> None:
    app = Jobs(every=86_400)
    refused: list[str] = []

    async def work(run: Run) -> None:
        await run.save(1)
        for wrong in (object(), b"x" * 600_000):
            with pytest.raises(LocalProtocolError) as caught:
                await run.save(wrong)
            refused.append(str(caught.value))
        assert run.saved == 1

    app.does = work
    async with node_at(network, "a", app.jobs) as node:
        await trio.sleep(1)
        await app.jobs.start(node, "nightly")
        await trio.sleep(1)
        status = await app.jobs.status(node, "nightly")
        assert status
        assert status.last
        assert status.last.error == ""
    assert len(refused) == 2


@simulated
async def test_a_job_is_planned_as_soon_as_there_is_memory_for_it(network: SimulatedNetwork) -> None:
    app, store = Jobs(every=60), KeyValue("kv", bytes, replicas=0)
    async with node_at(network, "a", store, state_memory=2**20) as node:
        with pytest.raises(Overloaded):
            for number in range(10_000):
                await store.put(node, f"k{number}", bytes(1000))
        await node.add_service(app.jobs)
        await trio.sleep(70)
        assert app.runs == []
        await store.delete_many(node, [f"k{number}" for number in range(500)])
        await trio.sleep(70)
        assert app.runs != []


@simulated
async def test_a_job_that_is_declared_after_the_start_of_a_node_is_refused(network: SimulatedNetwork) -> None:
    app = Jobs(every=60)
    async with node_at(network, "a", app.jobs):
        with pytest.raises(ConfigError, match="job late: found 'a node that runs'; jobs are declared before"):
            app.jobs.run("late", every=60)
    app.jobs.run("late", every=60)


def test_wrong_declarations_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"service jobs: time_zone: found 'Zurich'; a name such as 'Europe/Zurich'"):
        Schedule("jobs", time_zone="Zurich", replicas=1)
    jobs = Schedule("jobs", replicas=1)

    async def right(run: Run) -> None: ...

    async def short() -> None: ...

    def blocking(run: Run) -> None: ...

    assert jobs.run("x", every=5)(right) is right
    for name in ("x", "", "x" * 129, "x\n", right):
        with pytest.raises(ConfigError, match="a name that no other job has"):
            jobs.run(name, every=5)  # type: ignore[arg-type]
    for wrong in (short, blocking):
        with pytest.raises(ConfigError, match="async def NAME"):
            jobs.run("y", every=5)(wrong)  # type: ignore[arg-type]
