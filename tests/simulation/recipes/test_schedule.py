"""Every due run of a job starts, one at a time, and goes on elsewhere when its node ends."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring import SwimringError
from swimring.recipes import Run, Schedule
from swimring.recipes.schedule import _now
from swimring.recipes.schedule.job_clock import JobTimes
from swimring.service.recipe_interface import give_turn_back
from swimring.testing import SimCluster, also_on_kill, current_seed, dice
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.counter_cluster import fail_one, grown
from tests.support.suite.planted_bugs import is_found
from tests.support.suite.tiers import all_but_first

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from datetime import datetime

    from swimring import KeyState, Request
    from swimring.recipes.schedule.job_clock import JobRecord, RunStatus

EVERY = 7
JOBS = 6


class Journal:
    """Some jobs, and what their runs saw."""

    def __init__(self) -> None:
        self.jobs = Schedule("jobs", replicas=2)
        self.wrong: list[str] = []
        self.running: set[str] = set()
        self.runs: dict[str, list[Run]] = defaultdict(list)
        self.kept: dict[tuple[str, datetime], int] = {}
        """By job and due time, what `Run.save` has committed for certain."""
        for number in range(JOBS):
            self.jobs.run(f"j{number}", every=EVERY)(self.work)

    async def work(self, run: Run) -> None:
        rng = dice("work", current_seed(), run.name, str(run.due), run.attempt)
        self._check(run)
        self.running.add(run.name)
        self.runs[run.name].append(run)
        with also_on_kill(self.running.discard, run.name):
            for step in range(run.saved or 0, 3):
                await trio.sleep(rng.uniform(0, EVERY))
                await run.save(step + 1)
                self.kept[run.name, run.due] = step + 1

    def _check(self, run: Run) -> None:
        if run.name in self.running:
            self.wrong.append(f"{run!r} began beside another one")
        if (run.saved or 0) < self.kept.get((run.name, run.due), 0):
            self.wrong.append(f"{run!r} has lost what it saved")
        before = self.runs[run.name][-1] if self.runs[run.name] else None
        if before is None:
            return
        if run.due == before.due:
            if run.attempt <= before.attempt:
                self.wrong.append(f"{run!r} came after {before!r}")
        elif run.due - timedelta(seconds=EVERY * (run.missed + 1)) != before.due:
            self.wrong.append(f"{run!r} with {run.missed} missed ones came after {before!r}")


async def run_under_faults(cluster: SimCluster) -> list[str]:
    """Let one node fail after the other while jobs run; return what went wrong."""
    journal, rng = Journal(), dice("faults", current_seed())
    await cluster.start(4, journal.jobs, profile=QUICK)
    await grown(cluster)
    for _ in range(2):
        await trio.sleep(rng.uniform(0, EVERY))
        await fail_one(cluster)
    await trio.sleep(8 * EVERY)  # a run takes up to three times its interval
    assert len(journal.runs) == JOBS
    late = [name for name, runs in journal.runs.items() if len(runs) < 4]
    return [*journal.wrong, *(f"{name} stopped" for name in late)]


@pytest.mark.costly
async def test_every_due_run_starts_and_none_beside_another(cluster: SimCluster, seed: int) -> None:
    assert await run_under_faults(cluster) == []


async def begin(_jobs: Schedule, request: Request, own: KeyState[JobRecord]) -> RunStatus | None:
    async with own.turn(save=False):
        give_turn_back(own)
        return own.state.begin(node=request.node.name, now=_now(request))


async def save(run: Run, progress: object) -> None:
    async with run._own.turn(save=False):
        assert run._own.state.running
        run._own.state.running = replace(run._own.state.running, saved=progress)


def between(times: JobTimes, _first: datetime, last: datetime) -> list[datetime]:
    return [times.after(last - timedelta(seconds=times.every))]


async def run_beside(*args: Any, run: Callable[..., Awaitable[str]] = Schedule._run) -> str:
    begun = trio.Event()

    async def work() -> None:
        begun.set()
        with suppress(SwimringError):
            await run(*args)

    trio.lowlevel.spawn_system_task(work)
    await begun.wait()
    return ""


PLANTED = {
    "the function starts before other nodes know of the attempt": (Schedule, "_begin", begin),
    "save returns before other nodes have the progress": (Run, "save", save),
    "what was due during a run or a failure is forgotten": (JobTimes, "between", between),
    "the reminder ends before the function": (Schedule, "_run", run_beside),
}


@pytest.mark.parametrize("bug", all_but_first(pytest.mark.release, PLANTED))
def test_planted_bugs_are_found(monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    monkeypatch.setattr(*PLANTED[bug])
    assert is_found(run_under_faults)
