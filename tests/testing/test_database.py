"""The faults of the simulated database."""

from collections import Counter

import pytest
import trio

from swimring import Service, StorageError
from swimring.identity import Fence
from swimring.storage import Save
from swimring.testing import open_sim_cluster, run_simulation

pytestmark = pytest.mark.slow


def new(number):
    return Save(key=("links", b"%d" % number), fence=Fence(1, "n1"), sequence=1, content=b"", may_insert=True)


def test_a_storage_that_is_away_refuses_those_nodes_only():
    async def scenario():
        async with open_sim_cluster() as cluster:
            one, _ = await cluster.start(2, Service("idle"))
            with cluster.storage_away(one):
                with pytest.raises(StorageError) as caught:
                    await cluster.database.connect("n1").save([new(1)])
                await cluster.database.connect("n2").save([new(2)])
            assert not caught.value.maybe_executed
            assert list(cluster.database.rows) == [("links", b"2")]

    run_simulation(scenario, seed=0)


def test_a_slow_request_takes_effect_when_it_arrives_although_its_caller_has_left():
    async def scenario():
        async with open_sim_cluster() as cluster:
            with cluster.slow_storage(5, 5), trio.move_on_after(1):
                await cluster.database.connect("n1").save([new(1)])
            assert not cluster.database.rows
            await trio.sleep(6)
            assert [row.age for row in cluster.database.rows.values()] == [pytest.approx(2)]

    run_simulation(scenario, seed=0)


def test_a_failing_storage_loses_requests_and_answers_and_repeats_with_its_seed(seed):
    async def scenario():
        outcomes = []
        async with open_sim_cluster() as cluster:
            with cluster.failing_storage(0.4):
                for number in range(200):
                    try:
                        await cluster.database.connect("n1").save([new(number)])
                    except StorageError:
                        outcomes.append((new(number).key, new(number).key in cluster.database.rows))
            await trio.sleep(10)
            rows = cluster.database.rows
        return Counter("at once" if at_once else "late" if key in rows else "never" for key, at_once in outcomes)

    outcomes = run_simulation(scenario, seed=seed)
    assert outcomes.keys() == {"at once", "late", "never"}
    assert run_simulation(scenario, seed=seed) == outcomes


def test_a_power_cut_starts_each_running_node_anew(seed):
    async def scenario():
        async with open_sim_cluster() as cluster:
            *nodes, down = await cluster.start(3, Service("idle"))
            down.crash()
            before = [node.node.me.generation for node in nodes]
            await cluster.power_cut(30)
            await cluster.settled()
            assert list(cluster.running) == nodes
            assert min(node.node.me.generation for node in nodes) > max(before) + 30_000

    run_simulation(scenario, seed=seed)
