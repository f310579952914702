"""The block of a lock begins only within its lease, and the documented lease outlasts the machine of the owner."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from swimring import CallError
from swimring.recipes import LockLost, Locks
from swimring.testing import open_sim_cluster, run_simulation


@pytest.mark.parametrize("stalls_after", [0.05 + tenths / 10 for tenths in range(8)])
def test_a_block_does_not_begin_when_its_first_renewal_is_answered_after_the_lease(stalls_after):
    locks, inside, most = Locks("locks", durable=True, lease=3), [], []

    async def hold(node):
        with suppress(LockLost, CallError):
            async with locks.hold(node, "invoice"):
                inside.append(node)
                most.append(len(inside))
                try:
                    await trio.sleep(8)
                finally:
                    inside.remove(node)

    async def scenario():
        async with open_sim_cluster(rules=()) as cluster:
            (owner,) = await cluster.start(1, locks)
            first, second = await cluster.start(2)
            await cluster.settled()
            await trio.sleep(3)
            with cluster.slow_storage(0.05, 0.05):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(hold, first.node)
                    await trio.sleep(stalls_after)
                    with cluster.one_way(owner, first):
                        nursery.start_soon(hold, second.node)
                        await trio.sleep(6)

    run_simulation(scenario, seed=1)
    assert max(most) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("profile", "lease"), [("lan", 15), ("wan", 92)])
def test_with_the_lease_of_its_profile_a_holder_outlasts_the_machine_of_the_owner(seed, caplog, profile, lease):
    locks = Locks("locks", lease=lease)

    async def scenario():
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(4, locks, profile=profile)
            await cluster.settled()
            owner = cluster.owner_of("leader")
            async with locks.hold(next(one for one in nodes if one is not owner).node, "leader"):
                await trio.sleep(0.199 * lease)  # just before a renewal
                owner.freeze()
                await trio.sleep(2 * lease)

    run_simulation(scenario, seed=seed)
    assert "give lease=" not in caplog.text


@pytest.mark.parametrize(("profile", "lease", "needed"), [("wan", 15, 92), ("lan", 10, 15), ("local", 1, None)])
async def test_a_shorter_lease_is_one_warning_that_names_the_needed_one(cluster, caplog, profile, lease, needed):
    locks = Locks("locks", lease=lease)
    (only,) = await cluster.start(1, locks, profile=profile)
    for name in "ab":
        async with locks.hold(only.node, name):
            pass
    said = [record.getMessage() for record in caplog.records if getattr(record, "event", "") == "lock.short"]
    assert [text.rpartition("give lease=")[2] for text in said] == ([str(needed)] if needed else [])
