"""Locks, as their users hold them."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import ConfigError, InvalidRequest
from swimring.recipes import Locked, LockLost, Locks
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.simulated_nodes import PORT, in_virtual_time, node_at, simulated

if TYPE_CHECKING:
    from swimring import Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow

locks = Locks("locks", replicas=1)


@simulated
async def test_one_at_a_time_holds_a_lock_in_the_order_of_arrival(network: SimulatedNetwork) -> None:
    order, fences = [], []
    async with (
        node_at(network, "a", locks, cluster="test") as a,
        node_at(network, "b", locks, join=[f"a:{PORT}"]) as b,
        trio.open_nursery() as nursery,
    ):
        await b.wait_ring("locks", nodes=2)

        async def work(node: Node, number: int) -> None:
            await trio.sleep(number / 10)
            async with locks.hold(node, "invoice:7") as lock:
                order.append(number)
                fences.append(lock.fence.number)
                assert [one.name for one in await locks.holders(node, "invoice:7")] == [node.name]
                await trio.sleep(1)
                assert order[-1] == number

        for number in range(6):
            nursery.start_soon(work, a if number % 2 else b, number)
    assert order == list(range(6))
    assert fences == sorted(set(fences))


@simulated
async def test_a_semaphore_has_several_places_and_an_impatient_caller_does_not_wait(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", locks) as node:
        async with locks.hold(node, "pool", limit=2), locks.hold(node, "pool", limit=2):
            with pytest.raises(Locked, match="pool is held by a, a"):
                async with locks.hold(node, "pool", limit=2, wait=False):
                    raise AssertionError("this never runs")
        async with locks.hold(node, "pool", limit=2, wait=False):
            assert len(await locks.holders(node, "pool")) == 1
        assert await locks.holder(node, "pool") is None


@simulated
async def test_the_block_keeps_its_own_errors_and_a_caller_that_gives_up_leaves_nothing(
    network: SimulatedNetwork,
) -> None:
    async with node_at(network, "a", locks) as node:
        with pytest.raises(ZeroDivisionError):
            async with locks.hold(node, "x"):
                _ = 1 / 0

        async def give_up() -> None:
            with trio.move_on_after(1):
                async with locks.hold(node, "x"):
                    raise AssertionError("this never runs")

        async with locks.hold(node, "x"), trio.open_nursery() as nursery:
            nursery.start_soon(give_up)
        with trio.fail_after(1):
            async with locks.hold(node, "x"):
                pass


@in_virtual_time
async def test_locks_stay_held_while_owners_are_killed_and_end_with_their_holder() -> None:
    async with open_sim_cluster(seed=3) as cluster:
        await cluster.start(4, locks)
        await cluster.settled()
        owner = cluster.owner_of("leader", locks)
        holder, other = [one for one in cluster.nodes if one is not owner][:2]
        taken = []

        async def follow() -> None:
            async with locks.hold(other.node, "leader") as lock:
                taken.append((trio.current_time(), lock.fence.number))

        async def lead() -> None:
            with pytest.raises(LockLost):  # its process is gone, and this task of the test has outlived it
                async with locks.hold(holder.node, "leader") as lock:
                    taken.append((trio.current_time(), lock.fence.number))
                    await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lead)
            await trio.sleep(1)
            nursery.start_soon(follow)
            await trio.sleep(1)
            owner.crash()
            await trio.sleep(60)
            assert len(taken) == 1
            killed = trio.current_time()
            holder.crash()
            await trio.sleep(20)
            assert len(taken) == 2
            assert 0 < taken[1][0] - killed <= 16
            assert taken[1][1] > taken[0][1]


@in_virtual_time
async def test_a_block_ends_with_its_node() -> None:
    async with open_sim_cluster(seed=3) as cluster:
        holder, *_ = await cluster.start(3, locks)
        await cluster.settled()
        with pytest.raises(LockLost):
            async with locks.hold(holder.node, "x"):
                await holder.drain()
                drained = trio.current_time()
                await trio.sleep_forever()
        assert trio.current_time() - drained <= locks.lease / 3


@in_virtual_time
async def test_a_holder_that_cannot_reach_the_owner_is_cancelled_before_the_lock_is_given_away() -> None:
    async with open_sim_cluster(seed=4) as cluster:
        await cluster.start(4, locks)
        await cluster.settled()
        holder = next(one for one in cluster.nodes if one is not cluster.owner_of("x", locks))
        others = [one for one in cluster.nodes if one is not holder]
        lost_at = taken_at = 0.0

        async def take() -> None:
            nonlocal taken_at
            async with locks.hold(others[0].node, "x"):
                taken_at = trio.current_time()

        async with trio.open_nursery() as nursery:
            with pytest.raises(LockLost):
                async with locks.hold(holder.node, "x"):
                    nursery.start_soon(take)
                    with cluster.partition(holder, others):
                        try:
                            await trio.sleep(60)
                        finally:
                            lost_at = trio.current_time()
        assert 0 < lost_at < taken_at


@simulated
async def test_a_lock_is_free_after_a_block_in_which_another_one_was_taken(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", locks) as node:
        async with locks.hold(node, "b"):
            with pytest.raises(Locked):
                async with locks.hold(node, "a"), locks.hold(node, "b", wait=False):
                    raise AssertionError("this never runs")
            async with locks.hold(node, "a", wait=False):
                pass
        with pytest.raises(ConfigError, match="limit"):
            async with locks.hold(node, "a", limit=0):
                raise AssertionError("this never runs")


@simulated
async def test_locks_that_are_not_used_leave_nothing_at_their_owner(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", locks) as node:
        for number in range(200):
            assert await locks.holder(node, f"x{number}") is None
            await trio.sleep(1)
        assert len(locks._queues.of(node)) < 20


@simulated
async def test_callers_with_other_limits_wait_until_enough_places_are_free(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", locks) as node, trio.open_nursery() as nursery:
        taken = []

        async def hold(limit: int, seconds: float) -> None:
            async with locks.hold(node, "x", limit=limit):
                taken.append(trio.current_time())
                await trio.sleep(seconds)

        nursery.start_soon(hold, 2, 5)
        nursery.start_soon(hold, 2, 60)
        await trio.sleep(1)
        nursery.start_soon(hold, 1, 0)
        await trio.sleep(80)
        assert taken[2] >= 60


@simulated
async def test_the_work_for_each_caller_does_not_grow_with_the_queue(network: SimulatedNetwork) -> None:
    class Steps(trio.abc.Instrument):
        taken = 0

        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            self.taken += 1

    async with node_at(network, "a", locks) as node:

        async def hold(name: str) -> None:
            async with locks.hold(node, name):
                pass

        async def steps(callers: int) -> int:
            counting = Steps()
            trio.lowlevel.add_instrument(counting)
            async with trio.open_nursery() as nursery:
                for _ in range(callers):
                    nursery.start_soon(hold, f"x{callers}")
            trio.lowlevel.remove_instrument(counting)
            return counting.taken

        assert await steps(160) < 6 * await steps(40)


def test_a_lease_is_a_second_at_least() -> None:
    with pytest.raises(ConfigError, match="lease"):
        Locks("locks", lease=0.5, replicas=1)


@simulated
@pytest.mark.parametrize(("callers", "places"), [(4, 4), (6, 4), (3, 1)])
async def test_callers_that_try_at_once_fill_all_places(network, callers, places):
    got = []

    async def attempt(node):
        with suppress(Locked):
            async with locks.hold(node, "printers", limit=places, wait=False):
                got.append(node)
                await trio.sleep(1)

    async with node_at(network, "a", locks, cluster="test") as a, node_at(network, "b", locks, join=[f"a:{PORT}"]) as b:
        await b.wait_ring("locks", nodes=2)
        async with trio.open_nursery() as nursery:
            for _ in range(callers):
                nursery.start_soon(attempt, a)
    assert len(got) == places


@simulated
async def test_a_caller_of_the_program_holds_and_releases_a_lock(network):
    async with node_at(network, "a", locks) as node:
        members = ("call", "request", "cast", "follow", "open", "keys", "event_loop")
        own = SimpleNamespace(**{name: getattr(node, name) for name in members})
        async with locks.hold(own, "door"):
            assert len(await locks.holders(node, "door")) == 1
        assert await locks.holders(node, "door") == []


@simulated
async def test_a_task_that_would_wait_for_its_own_lock_is_refused(network):
    async def wait_beside(node):
        async with locks.hold(node, 7):
            pass

    async with node_at(network, "a", locks) as node, trio.open_nursery() as nursery:
        async with locks.hold(node, 7) as lock:
            assert lock.name == "7"
            nursery.start_soon(wait_beside, node)  # another task may wait
            for caller in (node, node.within(5), node.within(5).within(9)):
                with pytest.raises(InvalidRequest, match="holds the lock 7 already"):
                    await locks.hold(caller, "7").__aenter__()
            with pytest.raises(Locked):
                await locks.hold(node, 7, wait=False).__aenter__()
        async with locks.hold(node, "pool", limit=2), locks.hold(node, "pool", limit=2):
            with pytest.raises(InvalidRequest):
                await locks.hold(node, "pool", limit=2).__aenter__()
    assert not locks._held_counts


@in_virtual_time
async def test_a_release_outlasts_a_pause_of_the_owner():
    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(3, locks)
        await cluster.settled()
        owner = cluster.owner_of("x")
        holder = next(one for one in nodes if one is not owner)
        async with locks.hold(holder.node, "x"):
            owner.pause()
            began = trio.current_time()
        assert trio.current_time() - began < 2.1
        await trio.sleep(1)
        owner.resume()
        await trio.sleep(1)
        assert await locks.holder(holder.node, "x") is None


@pytest.mark.parametrize("held_for", [pytest.param(0, id="release"), pytest.param(6, id="renewal")])
def test_a_call_that_exceeds_the_time_limit_of_the_holder_is_repeated(held_for):
    async def scenario():
        async with open_sim_cluster() as cluster:
            [owner] = await cluster.start(1, locks, profile="lan")
            [holder] = await cluster.start(1, profile="lan")
            await cluster.settled()

            async def resume_later():
                await trio.sleep(5)
                owner.resume()

            async with trio.open_nursery() as nursery, locks.hold(holder.node.within(1), "x"):
                owner.pause()
                nursery.start_soon(resume_later)
                await trio.sleep(held_for)
            await trio.sleep(1)
            assert await locks.holder(holder.node, "x") is None

    run_simulation(scenario, seed=1)


@in_virtual_time
async def test_the_time_limit_of_the_holder_ends_its_wait_for_the_release():
    async with open_sim_cluster() as cluster:
        [owner] = await cluster.start(1, locks, profile="lan")
        [holder] = await cluster.start(1, profile="lan")
        await cluster.settled()
        async with locks.hold(holder.node.within(0.2), "x"):
            owner.pause()
            paused_at = trio.current_time()
        assert trio.current_time() - paused_at < 1
        owner.resume()


@in_virtual_time
async def test_a_holder_whose_lease_was_seen_to_end_does_not_return_after_a_crash():
    async with open_sim_cluster() as cluster:
        await cluster.start(3, locks)
        asker, holder = await cluster.start(2)
        await cluster.settled()
        async with locks.hold(holder.node, "x"):
            holder.crash()
        await trio.sleep(locks.lease - 1)
        assert await locks.holder(asker.node, "x") is not None
        await trio.sleep(2)
        assert await locks.holder(asker.node, "x") is None
        cluster.owner_of("x", locks).crash()
        assert await locks.holder(asker.node, "x") is None


@in_virtual_time
async def test_fences_rise_after_a_clock_was_corrected_and_the_lock_forgotten():
    brief, fences = Locks("brief", lease=timedelta(seconds=2), replicas=1), []

    async def take(node):
        for _ in range(5):
            async with brief.hold(node, "x") as lock:
                fences.append(lock.fence.number)

    async with open_sim_cluster() as cluster:
        (machine,) = await cluster.start(1, brief)
        with cluster.clock_skew(8 * 3600, machine):
            await take(machine.node)
        for _ in range(2):
            await trio.sleep(400)
            await take(machine.node)
    assert fences == sorted(set(fences))
