"""Each recipe keeps the promises of its page under `random_faults`, in memory and durable, all in one cluster."""

from __future__ import annotations

import math
import re
from contextlib import AsyncExitStack

import pytest
import trio

from swimring.ownership.durable.backend import DurableBackend
from swimring.recipes import Cache, OwnEntry, Run, sets
from swimring.recipes._shared.topic_log import TopicLog
from swimring.recipes.locks.lock_queue import LockQueue
from swimring.testing import FAULT_KINDS, Latency, Outcome, open_sim_cluster, run_simulation
from tests.support.recipes import recipe_workloads as recipes
from tests.support.suite.tiers import all_but_first

SLOW = Latency(low=0.002, high=0.03)
"""Packets and queries take so long that many faults meet calls that are in flight."""
SECONDS = 14
NO_CUTS = [
    *(kind for kind in FAULT_KINDS if kind != "partition"),
    *["crash", "freeze", "drain", "pause", "half open", "refusal", "latency", "slow storage", "failing storage"],
]
CUTS = [*["partition"] * 5, "partial partition", "one way", "flapping", "power cut", "power cut"]
WITH_STORAGE = (
    recipes.Values, recipes.Diaries, recipes.Counters, recipes.Members, recipes.Scores, recipes.Holders,
    recipes.Messages, recipes.Jobs,
)  # fmt: skip


def all_workloads(cluster, *, is_consistent):
    for kind in WITH_STORAGE:
        name = kind.__name__.lower()
        yield kind(cluster, name, durable=False, is_consistent=is_consistent)
        yield kind(cluster, f"durable-{name}", durable=True, is_consistent=True)
    yield recipes.People(cluster, "people", is_consistent=is_consistent)
    yield recipes.Addresses(cluster, "addresses", is_consistent=is_consistent)
    yield recipes.Pages(cluster, "pages", near_for=0, is_consistent=is_consistent)
    yield recipes.Pages(cluster, "near-pages", near_for=2, is_consistent=is_consistent)


async def single_faults(cluster, kinds=NO_CUTS):
    """Run the faults under which keys in memory stay consistent: no partition, and no crash before a repair."""
    end = trio.current_time() + SECONDS
    while (left := end - trio.current_time()) > 0:
        step = await cluster.random_fault(kinds=[(kind, 0.05, most) for kind in kinds for most in (2, left + 2)])
        if step.fault in ("crash", "freeze"):
            await cluster.settled()
            await trio.sleep(1)


async def any_faults(cluster):
    await cluster.random_faults(SECONDS, kinds=NO_CUTS + 2 * CUTS, at_most=2)


async def broken_promises(cluster, faults, only=None):
    """Return what has gone wrong, by the name of the service. ``only`` names the services to run."""

    async def beside(node):
        async with trio.open_nursery() as nursery:
            for workload in workloads:
                nursery.start_soon(workload.beside, node)

    workloads = all_workloads(cluster, is_consistent=faults is not any_faults)
    workloads = [one for one in workloads if only is None or one.service.name in only]
    await cluster.start(3, *(one.service for one in workloads), beside=beside, expect=3)
    await cluster.settled()
    async with AsyncExitStack() as stack:
        stack.enter_context(cluster.slow_storage(SLOW.low, SLOW.high))
        loads = {  # loads with equal rates would call at the same moments
            one: await stack.enter_async_context(cluster.load(one.act, rate=one.rate + index / 1000))
            for index, one in enumerate(workloads)
        }
        await trio.sleep(1.5)
        await faults(cluster)
    await cluster.settled()
    await trio.sleep(1)  # an owner learns the other side's writes a moment later
    broken = {}
    async with trio.open_nursery() as nursery:
        for workload, load in loads.items():
            nursery.start_soon(judge, cluster, workload, load, broken)
    return broken


async def judge(cluster, workload, load, broken):
    try:
        await workload.finish(cluster.nodes[0].node)
        for node in cluster.nodes:
            await load.call(node, recipes.LAST)
        await trio.sleep(1.5)  # for followers: after a partition, a message can wait a second
        for record in load.records:
            assert record.outcome not in (Outcome.UNEXPLAINED, Outcome.UNFINISHED), record
            if record.outcome is Outcome.FAILED:
                assert workload.is_disturbed(record.began, record.began + record.latency), record
        last = load.records[-len(cluster.nodes) :]
        assert all(one.outcome is Outcome.ACKNOWLEDGED and one.value == last[0].value for one in last), last
        workload.check(load)
    except AssertionError as error:
        broken[workload.service.name] = str(error)


@pytest.mark.invariant
@pytest.mark.costly
@pytest.mark.swimring(latency=SLOW)
async def test_each_recipe_keeps_its_promises(cluster, seed):
    assert await broken_promises(cluster, any_faults if seed % 2 else single_faults) == {}


# ------------------------------------------------------------------------------------------------------- planted bugs


async def crashes(cluster):
    await single_faults(cluster, ["crash"])


async def partitions(cluster):
    """Keys in memory are expected to be consistent, which no page promises."""
    await cluster.random_faults(SECONDS, kinds=[("partition", 12, 14)])


async def do_nothing(*_arguments, **_options):
    pass


def expire_inherited_leases(queue, holder):
    return queue._renewed.get(holder.ticket, -math.inf) + queue._lease


def skip_earlier_epochs(log, seen, after=TopicLog.after):
    return after(log, seen) if not seen or seen[-1][0] == log.line[-1][0] else (True, [])


ORDER = "not linearizable"
PLANTED = {
    "a counter without the storage": ("counters", partitions, f"{ORDER}|goes back"),
    "a set without the storage": ("members", partitions, ORDER),
    "unconfirmed reads": ("durable-values", partitions, ORDER, DurableBackend, "confirm_answer", do_nothing),
    "versions that are not compared": ("values", crashes, ORDER, OwnEntry, "check", lambda *_: None),
    "ties in the order of joining": ("scores", crashes, ORDER, sets, "_set_score", dict.__setitem__),
    "locks without the storage": ("holders", partitions, ORDER),
    "a new owner frees its locks": ("holders", crashes, "two lead", LockQueue, "ends_at", expire_inherited_leases),
    "a feed that skips messages": ("messages", crashes, "has a gap", TopicLog, "after", skip_earlier_epochs),
    "progress that is not saved": ("jobs", crashes, "lost its progress", Run, "save", do_nothing),
    "a cache that is not invalidated": ("pages", crashes, "before its invalidation", Cache, "invalidate", do_nothing),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", all_but_first(pytest.mark.release, PLANTED))
@pytest.mark.crashes_on_purpose  # the planted bug fails an assertion in an action of the load
@pytest.mark.swimring_allow_gaps
def test_the_checks_find_a_planted_bug_within_50_seeds(bug, monkeypatch):
    name, faults, finding, *change = PLANTED[bug]
    if change:
        monkeypatch.setattr(*change)

    async def run():
        async with open_sim_cluster(latency=SLOW) as cluster:
            return await broken_promises(cluster, faults, only=[name])

    assert any(re.search(finding, run_simulation(run, seed=seed).get(name, "")) for seed in range(50))
