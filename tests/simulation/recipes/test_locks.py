"""A lock has one holder at a time, while owners are killed and holders are cut off behind slow networks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import CallError, NodeClosed
from swimring.recipes import LockLost, Locks
from swimring.recipes import locks as module
from swimring.testing import current_seed, dice
from tests.support.suite.planted_bugs import is_found

if TYPE_CHECKING:
    from swimring import Caller
    from swimring.testing import SimCluster, SimNode


class Workers:
    """Workers that hold one lock in turn, and what they saw."""

    def __init__(self, locks: Locks) -> None:
        self.locks = locks
        self.rng = dice("locks", current_seed())
        self.inside: set[str] = set()
        self.fences: list[int] = []
        self.wrong: list[str] = []

    async def work(self, one: SimNode) -> None:
        while True:
            try:
                async with self.locks.hold(one.node, "x") as lock:
                    if self.inside:
                        self.wrong.append(f"{trio.current_time():.2f}: {one.name} holds it beside {self.inside}")
                    self.inside.add(one.name)
                    self.fences.append(lock.fence.number)
                    try:
                        await trio.sleep(self.rng.choice([0.5, 40]))
                    finally:
                        self.inside.discard(one.name)
            except LockLost, CallError, NodeClosed:
                await trio.sleep(0.1)

    async def disturb(self, cluster: SimCluster, owners: list[SimNode], workers: list[SimNode]) -> None:
        """Kill an owner, or delay the answers to a holder, then cut it off."""
        if self.rng.random() < 0.3:
            killed = self.rng.choice(owners)
            killed.crash()
            await trio.sleep(self.rng.uniform(0, 3))
            await killed.restart()
            return
        holder = next((one for one in workers if one.name in self.inside), workers[0])
        with cluster.network.latency(0.5, 2.5):
            await trio.sleep(self.rng.uniform(4, 8))
        with cluster.partition(holder, [one for one in cluster.nodes if one is not holder]):
            await trio.sleep(self.rng.uniform(10, 30))


async def hold_under_faults(cluster: SimCluster) -> list[str]:
    """Let workers hold one lock in turn; return what went wrong."""
    workers = Workers(Locks("locks", lease=5, replicas=1))
    owners = await cluster.start(3, workers.locks)
    others = await cluster.start(3, workers.locks, weight=0)  # they own nothing, so a partition has one owner
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        for one in others:
            nursery.start_soon(workers.work, one)
        for _ in range(4):
            await trio.sleep(workers.rng.uniform(2, 10))
            await workers.disturb(cluster, owners, others)
        nursery.cancel_scope.cancel()
    assert workers.fences == sorted(set(workers.fences)) != []
    return workers.wrong


@pytest.mark.costly
async def test_a_lock_has_one_holder_at_a_time(cluster: SimCluster, seed: int) -> None:
    assert await hold_under_faults(cluster) == []


def test_a_lease_that_is_counted_from_the_answer_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def renew_from_the_answer(
        locks: Locks, caller: Caller, name: str, ticket: int, sent: float, _: float
    ) -> None:
        while True:
            with trio.CancelScope(deadline=sent + module._MARGIN * locks.lease) as patience:
                await trio.sleep_until(sent + locks.lease / 3)
                is_held = await caller.call(locks._renew, name, ticket)
                sent = trio.current_time()
            if patience.cancelled_caught or not is_held:
                return

    monkeypatch.setattr(Locks, "_keep_renewing", renew_from_the_answer)
    assert is_found(hold_under_faults, first=29)
