"""Nodes of a large cluster compute their ring in slices, and a seed still repeats exactly."""

import gc

import pytest
import trio

from swimring import Service
from swimring.calls.balancing import rings
from swimring.ring import hashring
from swimring.testing import open_sim_cluster, run_simulation


@pytest.fixture
def many(monkeypatch, in_a_sweep):
    """A number of nodes whose ring is computed in slices. Only a sweep starts as many as the real threshold needs."""
    if not in_a_sweep:
        monkeypatch.setattr(rings, "_MANY_CHANGES", 12)
    return rings._MANY_CHANGES + 2


@pytest.fixture
def sliced(monkeypatch):
    """The number of nodes of each ring that is computed in slices."""
    sizes = []

    def noted(ring, nodes):
        sizes.append(len(nodes))
        return hashring.changed_in_slices(ring, nodes)

    monkeypatch.setattr(rings, "changed_in_slices", noted)
    return sizes


class Steps(trio.abc.Instrument):
    """Counts the steps of tasks. The trace shows a missing pause only if another task happens to run in it."""

    count = 0

    def before_task_step(self, task):
        self.count += not task.name.startswith("<")  # Trio's own tasks also wake for the real process


@pytest.mark.slow
@pytest.mark.costly
def test_a_seed_with_many_nodes_repeats_whichever_rings_are_alive(seed, monkeypatch, many, sliced):
    async def scenario():
        trio.lowlevel.add_instrument(steps := Steps())
        async with open_sim_cluster(rules=()) as cluster:
            await cluster.start(many, Service("app"), points=16)
            await cluster.settled()
            return steps.count, cluster.network.trace.digest, cluster.history.timeline()

    monkeypatch.setattr(hashring, "_in_use", {})  # so the second run finds every ring of the first
    first = run_simulation(scenario, seed=seed)
    assert sliced
    gc.disable()
    try:
        assert run_simulation(scenario, seed=seed) == first
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.costly
def test_a_running_node_that_joins_many_others_computes_their_ring_in_slices_before_it_returns(seed, many, sliced):
    async def scenario():
        async with open_sim_cluster(rules=()) as cluster:
            first, *_ = await cluster.start(many, app := Service("app"), points=16, gradual=False)
            await cluster.settled()
            (late,) = await cluster.start(1, app, points=16, gradual=False, join=["10.9.9.9:7979"])
            assert len(late.node.ring()) == 1
            sliced.clear()
            await late.node.join([first.node.me.address])
            assert len(late.node.ring()) == many + 1
            assert many + 1 in sliced

    run_simulation(scenario, seed=seed)
