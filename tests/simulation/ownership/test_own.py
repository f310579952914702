"""`node.own`: a block that runs only on the owner of its key."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import NodeClosed, OwnershipLost
from swimring.service import Reminder, Request, Service
from swimring.testing import SimCluster, also_on_kill, current_seed, dice, open_sim_cluster, run_simulation
from tests.support.state.counter_cluster import one_owner_at_a_time

if TYPE_CHECKING:
    from swimring.node import Node
    from swimring.ownership import Own
    from swimring.testing import SimNode

pytestmark = pytest.mark.costly


@dataclass
class Runs:
    """The state of a job: how often it ran."""

    count: int = 0


app = Service("jobs")


@app.on("ping")
async def ping(request: Request) -> str:
    return request.node.name


async def three(cluster: SimCluster) -> tuple[SimNode, list[SimNode]]:
    """Start three nodes; return the owner of the key ``job`` and the others."""
    nodes = await cluster.start(3, app)
    await cluster.settled()
    owner = cluster.owner_of("job", app)
    return owner, [node for node in nodes if node is not owner]


class Cron:
    """A job that always runs somewhere."""

    def __init__(self) -> None:
        self.ran: list[tuple[str, int, int]] = []
        self.running: set[str] = set()

    async def on(self, node: Node) -> None:
        with contextlib.suppress(NodeClosed):
            while True:
                async with node.own("job", Runs, replicas=1) as own:
                    self.running.add(node.name)
                    with also_on_kill(self.running.discard, node.name):
                        await self._work(own)

    async def _work(self, own: Own[Runs]) -> None:
        state = await own.restore() or Runs()
        while True:
            await trio.sleep(0.1)
            state.count += 1
            # Before the checkpoint: one that the end of the body interrupts is handed off as well.
            self.ran.append((own.fence.owner, state.count, own.fence.number))
            await own.checkpoint(state)


def test_a_job_runs_on_one_node_at_a_time_and_continues_with_its_state(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster, trio.open_nursery() as nursery:
            nodes = await cluster.start(3, app)
            cluster.check(one_owner_at_a_time)
            for node in nodes:
                nursery.start_soon(cron.on, node.node)
            await trio.sleep(3)
            for _ in range(2):
                owner = cluster.owner_of("job", app)
                assert cron.running == {owner.name}
                await owner.drain()
                await owner.restart()
                nursery.start_soon(cron.on, owner.node)
                await cluster.settled()
                await trio.sleep(2)
            nursery.cancel_scope.cancel()

    cron = Cron()
    run_simulation(scenario, seed=seed)
    assert [count for _, count, _ in cron.ran] == list(range(1, len(cron.ran) + 1))
    fences = [fence for _, _, fence in cron.ran]
    assert fences == sorted(fences)
    assert len({(name, fence) for name, _, fence in cron.ran}) == len(set(fences)) >= 3


class Heir:
    """The next owner of the key, and the state that it restores."""

    def __init__(self) -> None:
        self.restored: list[Runs | None] = []
        self.came = trio.Event()

    async def wait(self, node: SimNode) -> None:
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._give_up, scope)
                async with node.node.own("job", Runs) as own:
                    self.restored.append(await own.restore())
                    self.came.set()

    async def _give_up(self, scope: trio.CancelScope) -> None:
        await self.came.wait()
        scope.cancel()


def test_a_block_is_cancelled_when_the_key_moves_and_can_still_checkpoint(seed: int) -> None:
    async def first(owner: SimNode, ended: list[str | None]) -> None:
        async with owner.node.own("job", Runs) as own:
            assert own.moved is None
            assert own.left == math.inf
            try:
                await trio.sleep_forever()
            finally:
                assert 0 < own.left <= 1.0
                await own.checkpoint(Runs(7))
        ended.append(own.moved)

    async def scenario() -> None:
        heir, ended = Heir(), list[str | None]()
        async with open_sim_cluster() as cluster:
            owner, others = await three(cluster)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(first, owner, ended)
                await trio.sleep(1)
                for node in others:
                    nursery.start_soon(heir.wait, node)
                await trio.sleep(1)
                assert heir.restored == []
                await owner.drain()
                await heir.came.wait()
        assert ended == ["moved"]
        assert heir.restored == [Runs(7)]

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
def test_a_block_can_store_nothing_after_its_budget(seed: int) -> None:
    async def stubborn(owner: SimNode, late: list[str]) -> None:
        async with owner.node.own("job", Runs, budget=0.5) as own:
            await own.checkpoint(Runs(1))
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await trio.sleep(5)
                    with pytest.raises(OwnershipLost):
                        await own.checkpoint(Runs(2))
                    late.append("refused")

    async def scenario() -> None:
        heir, late = Heir(), list[str]()
        async with open_sim_cluster() as cluster:
            owner, others = await three(cluster)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stubborn, owner, late)
                await trio.sleep(1)
                for node in others:
                    nursery.start_soon(heir.wait, node)
                await trio.sleep(1)
                nursery.start_soon(owner.drain)
                with trio.fail_after(2):
                    await heir.came.wait()
        assert heir.restored == [Runs(1)]
        assert late == ["refused"]

    run_simulation(scenario, seed=seed)


def test_an_exception_of_a_block_propagates_and_the_key_can_be_owned_again(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, _ = await three(cluster)
            fences = []
            for _ in range(2):
                with pytest.raises(ZeroDivisionError):
                    async with owner.node.own("job", Runs) as own:
                        fences.append(own.fence)
                        raise ZeroDivisionError
                assert own.moved is None
            assert fences[0] < fences[1]
            assert list(owner.node.ownership.open_keys()) == []

    run_simulation(scenario, seed=seed)


def test_a_cancelled_task_can_checkpoint(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, _ = await three(cluster)
            with trio.move_on_after(1) as patience:
                async with owner.node.own("job", Runs, replicas=1) as own:
                    try:
                        await trio.sleep_forever()
                    finally:
                        await own.checkpoint(Runs(3))
            assert patience.cancelled_caught
            async with owner.node.own("job", Runs) as own:
                assert await own.restore() == Runs(3)

    run_simulation(scenario, seed=seed)


def test_a_block_continues_after_an_inner_timeout_whose_finally_checkpoints(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, _ = await three(cluster)
            steps = 0
            async with owner.node.own("job", Runs, replicas=1) as own:
                for _ in range(2):
                    with trio.move_on_after(1):
                        try:
                            await trio.sleep_forever()
                        finally:
                            await own.checkpoint(Runs(steps + 1))
                    await trio.sleep(2)
                    steps += 1
            assert steps == 2
            async with owner.node.own("job", Runs) as own:
                assert await own.restore() == Runs(2)

    run_simulation(scenario, seed=seed)


def test_a_checkpoint_of_a_cancelled_task_ends_with_the_budget(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, others = await three(cluster)
            async with owner.node.own("job", Runs, replicas=1, budget=0.2) as own:
                with cluster.partition([owner], others):
                    with trio.move_on_after(1) as patience:
                        try:
                            await trio.sleep_forever()
                        finally:
                            began = trio.current_time()
                            await own.checkpoint(Runs(1))
                    assert patience.cancelled_caught
                    assert trio.current_time() - began == pytest.approx(0.2)
                await own.checkpoint(Runs(2))

    run_simulation(scenario, seed=seed)


def test_a_block_that_only_awaits_checkpoints_can_be_cancelled(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, _ = await three(cluster)
            with trio.CancelScope() as stop:
                async with owner.node.own("job", Runs, replicas=1) as own:
                    for count in range(1, 100):
                        if count == 3:
                            stop.cancel()
                        await own.checkpoint(Runs(count))
            assert stop.cancelled_caught
            async with owner.node.own("job", Runs) as own:
                assert await own.restore() == Runs(3)

    run_simulation(scenario, seed=seed)


def test_a_second_block_for_a_key_waits_for_the_first(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, _ = await three(cluster)
            order: list[str] = []

            async def body(name: str) -> None:
                async with owner.node.own("job", Runs):
                    order.append(f"{name} in")
                    await trio.sleep(dice(name, current_seed()).random())
                    order.append(f"{name} out")

            async with trio.open_nursery() as nursery:
                nursery.start_soon(body, "a")
                nursery.start_soon(body, "b")
            assert order in (["a in", "a out", "b in", "b out"], ["b in", "b out", "a in", "a out"])

    run_simulation(scenario, seed=seed)


def test_waiting_for_a_key_ends_when_the_node_leaves(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            _owner, (other, _) = await three(cluster)
            raised: list[str] = []

            async def wait() -> None:
                try:
                    async with other.node.own("job", Runs):
                        raise AssertionError("it owns nothing")
                except NodeClosed as error:
                    raised.append(str(error))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                await trio.sleep(1)
                await other.drain()
            assert len(raised) == 1

    run_simulation(scenario, seed=seed)


def test_a_block_ends_if_another_node_has_opened_its_key_during_a_pause(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            owner, _ = await three(cluster)
            why: list[str | None] = []

            async def body() -> None:
                async with owner.node.own("job", Runs) as own:
                    await trio.sleep_forever()
                why.append(own.moved)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(body)
                await trio.sleep(1)
                owner.pause()
                await trio.sleep(15)
                async with cluster.owner_of("job", app).node.own("job", Runs):
                    owner.resume()
                    await trio.sleep(1)
            assert why == ["frozen"]

    run_simulation(scenario, seed=seed)


def test_a_checkpoint_of_a_block_keeps_the_reminders_and_the_answers_of_the_key(seed: int) -> None:
    async def scenario() -> None:
        links, renewed = Service("links"), list[int]()
        owned = links.own_keys(int, replicas=1, idle=0.5)

        @links.on("add", once=True)
        async def add(request: Request) -> int:
            own = owned.of(request)
            own.state += 1
            await own.remind("renew", after=20)
            return own.state

        @owned.on_reminder("renew", once=False)
        async def renew(request: Request, reminder: Reminder) -> None:
            renewed.append(owned.of(request).state)

        async with open_sim_cluster() as cluster:
            await cluster.start(3, links)
            await cluster.settled()
            owner = cluster.owner_of("k", links)
            await owner.node.call(add, "k")
            before = owner.node.ownership.store.get(("links", b"k"))
            await trio.sleep(1)
            async with owner.node.own("k", int, service=links, replicas=1) as own:
                assert await own.restore() == 1
                await own.checkpoint(10)
            after = owner.node.ownership.store.get(("links", b"k"))
            assert before is not None
            assert after is not None
            assert after.answers == before.answers != b""
            await trio.sleep(30)
            assert renewed == [10]

    run_simulation(scenario, seed=seed)
