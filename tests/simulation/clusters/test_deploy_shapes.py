"""The law of deploys, for each shape and each kind of state.

With orderly starts and drains, and always one ready node, no acknowledged change is lost or doubled, and no short call
fails. The seed also draws the habits of the platform. ``--seeds 20 -m release`` is the sweep.
"""

import random

import pytest
import trio

from swimring.client import connect
from swimring.ownership.replication.acquisition import LeaseAcquirer
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.deploys.shapes import SHAPES, Habits, Platform
from tests.support.deploys.workloads import WORKLOADS, Keys, Rooms, Runs, Traffic

NEW_KEYS = 4
"""Keys and rooms that get their first calls just after each signal, so that they open at a node which drains next."""


async def find_violations(shape, store, seed, kinds=WORKLOADS):
    dice = random.Random(f"{shape} {seed}")
    habits = Habits.draw(dice, shape)
    traffic = Traffic(dice)
    options = {"durable": True} if store == "durable" else {"replicas": dice.randint(0, 1)}
    workloads = [kind(traffic, options) for kind in kinds if store == "durable" or kind is not Runs]
    services = [service for workload in workloads for service in workload.services]

    def use_new_keys(node):
        for workload in workloads:
            if isinstance(workload, Keys | Rooms):
                for number in range(NEW_KEYS):
                    callers.start_soon(workload.use, mesh, f"{workload.app.name} after {node.name} {number}", 2)

    async with open_sim_cluster(rules=()) as cluster, trio.open_nursery() as background:
        platform = Platform(cluster, background, services, habits, dice)
        platform.on_signal = use_new_keys
        await platform.start(habits.nodes)
        await cluster.settled()
        await trio.sleep(habits.age)
        with trio.fail_after(150):
            async with connect("ready:7979") as mesh, trio.open_nursery() as callers:
                for workload in workloads:
                    for number in range(workload.keys):
                        callers.start_soon(workload.use, mesh, f"{type(workload).__name__}-{number}")
                await trio.sleep(1)
                await SHAPES[shape](platform)
                await platform.wait_stopped()
                await trio.sleep(1)
                traffic.is_over = True
        background.cancel_scope.cancel()
    assert traffic.acknowledged > sum(workload.keys for workload in workloads)
    return [f"{violation}, with {habits}" for violation in traffic.violations]


@pytest.mark.release
@pytest.mark.parametrize("store", ["durable", "in memory"])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_deploy_of_any_shape_loses_no_change_and_fails_no_call(shape, store, seed):
    assert run_simulation(find_violations, shape, store, seed, seed=seed) == []


@pytest.mark.parametrize(
    ("shape", "store", "number"),
    [("blue-green", "durable", 0), ("all but one", "in memory", 0)],
)
def test_a_sample_of_the_shapes_keeps_the_law(shape, store, number):
    assert run_simulation(find_violations, shape, store, number, seed=number) == []


@pytest.mark.loses_data_on_purpose
def test_the_law_is_broken_in_each_way_if_a_new_owner_does_not_wait_for_the_old_one(monkeypatch):
    async def ask_no_member(*_arguments):
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(LeaseAcquirer, "ask_to_close", ask_no_member)
    violations = "\n".join(run_simulation(find_violations, "blue-green", "durable", 0, [Keys, Rooms], seed=0))
    assert [way for way in ("failed with OwnershipLost", "open twice", ": lost [") if way not in violations] == []
