"""Reminders run at least once, where their key lives then, and no attempt is the first one twice."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import CallError, NodeClosed, OwnershipLost
from swimring.ownership.reminders.attempt import Attempt
from swimring.service import Reminder, Request, Service
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.counter_cluster import fail_one, grown
from tests.support.suite.planted_bugs import is_found

if TYPE_CHECKING:
    import random

    from swimring.node import Node
    from swimring.testing import SimCluster


KEYS = 16


class Links:
    """A service whose keys are renewed by a reminder, and a record of its runs."""

    def __init__(self, *, replicas: int = 2, work: float = 0.0, failing: float = 0.0) -> None:
        self.service = Service("links")
        self.links = self.service.own_keys(int, replicas=replicas)
        self.set: set[str] = set()
        """Keys whose reminder was acknowledged."""
        self.began: Counter[tuple[str, int]] = Counter()
        """By key and attempt, how often the handler has begun."""
        self.ended: Counter[str] = Counter()
        self.late: list[float] = []

        @self.service.on("save", once=False)
        async def save(request: Request, after: float) -> None:
            own = self.links.of(request)
            own.state += 1
            await own.remind("renew", after=after)

        @self.service.on("read", idempotent=True)
        async def read(request: Request) -> int:
            return self.links.of(request).state

        @self.links.on_reminder("renew", once=False)
        async def renew(request: Request, reminder: Reminder) -> None:
            key, rng = str(request.key), dice("work", current_seed(), request.key, reminder.attempt)
            self.began[key, reminder.attempt] += 1
            self.late.append(reminder.late)
            await trio.sleep(rng.uniform(0, work))
            if rng.random() < failing:
                raise RuntimeError("not now")
            self.links.of(request).state += 1000
            self.ended[key] += 1

        self.save, self.read = save, read

    async def set_all(self, cluster: SimCluster, count: int, rng: random.Random, *, within: float) -> None:
        """Set the reminders of some keys, from the nodes that are awake."""
        for number in range(count):
            try:
                await rng.choice(cluster.awake).node.call(self.save, f"k{number}", rng.uniform(0, within))
            except CallError, NodeClosed:
                continue
            self.set.add(f"k{number}")

    def wrong(self) -> list[str]:
        """Return what contradicts the promise."""
        missing = [f"{key} never ran" for key in sorted(self.set) if not self.ended[key]]
        return missing + [f"{key} began {n} times as attempt 1" for (key, at), n in self.began.items() if at == 1 < n]


async def run_under_faults(cluster: SimCluster) -> list[str]:
    """Set reminders, let one node fail after the other, and return what went wrong."""
    app, rng = Links(work=4.0, failing=0.2), dice("faults", current_seed())
    await cluster.start(4, app.service, profile=QUICK)
    await cluster.settled()
    await app.set_all(cluster, KEYS, rng, within=8)
    for _ in range(2):
        await trio.sleep(rng.uniform(1, 6))
        await fail_one(cluster)
    await trio.sleep(40)
    assert len(app.set) == KEYS
    return app.wrong()


@pytest.mark.quick
@pytest.mark.invariant
async def test_each_reminder_runs_and_the_first_attempt_is_made_once_under_faults(
    cluster: SimCluster, seed: int
) -> None:
    assert await run_under_faults(cluster) == []


@pytest.mark.costly
def test_each_reminder_runs_in_a_partition_and_at_most_once_for_the_first_time_on_each_side(seed: int) -> None:
    async def scenario() -> None:
        app, rng = Links(replicas=3), dice("partition", current_seed())
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(5, app.service)
            await cluster.settled()
            await app.set_all(cluster, 30, rng, within=60)
            with cluster.partition(nodes[:2], nodes[2:]):
                await trio.sleep(rng.uniform(0, 40))
            await trio.sleep(90)
            assert [key for key in app.set if not app.ended[key]] == []
            assert max(count for (_, attempt), count in app.began.items() if attempt == 1) <= 2

    run_simulation(scenario, seed=seed)


class Long:
    """A service whose reminder runs for as long as a test lets it, and the times at which attempts began."""

    def __init__(self) -> None:
        self.service = Service("long")
        self.owned = self.service.own_keys(int, replicas=1)
        self.began: list[float] = []

        @self.service.on("start")
        async def start(request: Request) -> None:
            await self.owned.of(request).remind("work", after=0)

        @self.service.on("call")
        async def call(request: Request) -> None:
            await trio.sleep_forever()

        @self.owned.on_reminder("work", once=False)
        async def work(_request: Request, _reminder: Reminder) -> None:
            self.began.append(trio.current_time())
            await trio.sleep_forever()

        self.start, self.call = start, call


def test_an_interrupted_reminder_begins_again_as_soon_as_the_ring_has_changed(seed: int) -> None:
    async def scenario() -> None:
        app = Long()
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app.service)
            await grown(cluster)
            await cluster.awake[0].node.call(app.start, "k")
            await trio.sleep(60)
            cluster.owner_of("k", app.service).crash()
            await cluster.settled()
            await trio.sleep(1)
            assert len(app.began) == 2

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize(("work", "level"), [("start", "INFO"), ("call", "WARNING")])
def test_work_that_a_move_cuts_short_is_a_warning_unless_it_begins_again(
    caplog: pytest.LogCaptureFixture, work: str, level: str
) -> None:
    async def scenario() -> None:
        app = Long()

        async def call(node: Node) -> None:
            with suppress(OwnershipLost):
                await node.call(getattr(app, work), "k")

        async with open_sim_cluster() as cluster, trio.open_nursery() as nursery:
            await cluster.start(2, app.service)
            await grown(cluster)
            owner = cluster.owner_of("k", app.service)
            (other,) = (one for one in cluster.awake if one is not owner)
            nursery.start_soon(call, other.node)
            await trio.sleep(10)
            await owner.drain()

    with caplog.at_level("INFO", logger="swimring.ownership"):
        run_simulation(scenario, seed=1)
    found = [one.levelname for one in caplog.records if getattr(one, "event", "") == "key.overdue"]
    assert found == [level]


@pytest.mark.slow
def test_attempts_that_are_not_counted_before_they_begin_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """A planted bug: the handler starts without a checkpoint that counts the attempt."""

    async def begin(*_: object) -> None:
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(Attempt, "_count", begin)
    assert is_found(run_under_faults)
