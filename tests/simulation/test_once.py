"""A call of a handler with ``once=True`` takes effect once, however often it is repeated."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring.ownership.activation import Activation
from swimring.ownership.once_calls import Change
from swimring.service import Request, Service
from swimring.state import CallAnswers
from swimring.testing import current_seed, dice, one_owner_per_fence, open_sim_cluster, run_simulation
from tests.support.counter_cluster import grown
from tests.support.once_counters import OnceCounters
from tests.support.quick_profile import QUICK

if TYPE_CHECKING:
    import random

    from swimring.identity import CallId
    from swimring.testing import SimCluster, SimNode

FAULTS = ("kill", "kill", "kill", "lose", "drain", "cut", "apart", "alone", "pause")


async def fail(cluster: SimCluster, node: SimNode, fault: str, rng: random.Random) -> None:
    """Let ``node`` fail, and wait until it serves again."""
    others = [one for one in cluster.awake if one is not node]
    if fault == "kill":
        node.crash()
        await trio.sleep(rng.choice([0, rng.uniform(0, 3)]))
        await node.restart()
    elif fault == "lose":
        node.freeze()
        await trio.sleep(rng.uniform(8, 12))
        await node.restart()
    elif fault == "drain":
        await node.drain()
        await node.restart()
    elif fault == "cut":  # open connections carry nothing any more, and others can be opened
        with cluster.half_open([node], rng.sample(others, 2)):
            await trio.sleep(rng.uniform(1, 18))
    elif fault == "apart":  # for too short a time for a death
        with cluster.partition([node], rng.sample(others, len(others) // 2)):
            await trio.sleep(rng.uniform(0, 1.5))
    elif fault == "alone":  # until it is declared dead, and for longer
        with cluster.partition([node], others):
            await trio.sleep(rng.uniform(5, 20))
    else:
        node.pause()
        await trio.sleep(rng.choice([rng.uniform(0, 2), rng.uniform(3, 15)]))
        node.resume()
    await grown(cluster)


async def count_under_faults(*, faults: int = 2, **options: Any) -> list[str]:
    """Let nodes fail amid calls; return what is wrong in the end."""
    counters, rng = OnceCounters(**options), dice("faults", current_seed())
    async with open_sim_cluster() as cluster:
        await cluster.start(4, counters.service, profile=QUICK)
        await cluster.settled()
        cluster.check(one_owner_per_fence())
        for _ in range(faults):
            node, fault = rng.choice(cluster.awake), rng.choice(FAULTS)
            counters.silent = node.name if fault == "alone" else ""  # else both sides of the partition would write
            async with trio.open_nursery() as calls:
                await counters.add_many(cluster, calls, rng)
                await fail(cluster, node, fault, rng)
        await cluster.settled()
        return await counters.wrong(cluster)


@pytest.mark.invariant
def test_each_acknowledged_increment_counts_once_under_faults(seed: int) -> None:
    assert run_simulation(lambda: count_under_faults(work=0.01 * (seed % 2)), seed=seed) == []


@pytest.mark.invariant
def test_increments_count_once_when_calls_run_side_by_side(seed: int) -> None:
    assert run_simulation(lambda: count_under_faults(work=0.01, one_at_a_time=False), seed=seed) == []


@pytest.mark.invariant
def test_merged_increments_count_once_under_faults(seed: int) -> None:
    options = {"work": 0.0005 * (seed % 2), "one_at_a_time": seed % 3 > 0, "keys": 2}
    assert run_simulation(lambda: count_under_faults(pure=True, **options), seed=seed) == []


def find_no_answer(_answers: CallAnswers, _call: CallId, **_facts: float) -> None:
    """Take each repeated call for a new one."""


async def keep_later(key: Activation, **_options: bool) -> None:
    """Let the answer leave before the checkpoint has ended."""

    async def keep_quietly() -> None:
        with suppress(Exception):
            await keep(key)

    key._table.context.nursery.start_soon(keep_quietly)
    await trio.lowlevel.checkpoint()


def undo_nothing(_change: Change) -> None:
    """Leave what a failed handler has changed."""


def undo_after_errors(change: Change) -> None:
    """Leave what a cancelled handler has changed."""
    if not isinstance(sys.exc_info()[1], trio.Cancelled):
        undo(change)


keep, undo = Activation.wait_kept, Change.undo


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "mistake", "found"),
    [
        ((CallAnswers, "find"), find_no_answer, "counts 2 times"),
        ((Activation, "wait_kept"), keep_later, "was lost"),
        ((Change, "undo"), undo_nothing, "was refused"),
        ((Change, "undo"), undo_after_errors, "was cancelled"),
    ],
)
def test_each_rule_that_is_left_out_is_missed_within_200_seeds(
    rule: tuple[type, str], mistake: object, found: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*rule, mistake)
    for seed in range(200):
        wrong = run_simulation(partial(count_under_faults, work=0.005 * (seed % 2), pure=seed % 4 < 2), seed=seed)
        if any(found in one for one in wrong):
            return
    raise AssertionError("200 seeds did not find it")


def test_a_call_inside_counts_once_although_the_outer_handler_runs_twice(seed: int) -> None:
    async def scenario() -> None:
        orders, runs, call_ids = Service("orders"), list[str](), list[str]()
        placed, sold = orders.own_keys(int, keys=re.compile("^order"), replicas=1), orders.own_keys(int, replicas=1)

        @orders.on("sell", once=True)
        async def sell(request: Request) -> int:
            sold.of(request).state += 1
            return sold.of(request).state

        @orders.on("place", once=True)
        async def place(request: Request) -> list[int]:
            runs.append(request.node.name)
            call_ids.append(placed.of(request).call_id)
            placed.of(request).state += 1
            found = [await request.node.call(sell, item) for item in ("book", "book", "pen")]
            if len(runs) == 1:
                cluster.owner_of(str(request.key), orders).crash()
            return found

        async with open_sim_cluster() as cluster:
            await cluster.start(4, orders)
            await cluster.settled()
            shops = {cluster.owner_of(item, orders).name for item in ("book", "pen")}
            keys = (f"order{number}" for number in range(100))
            order = next(key for key in keys if cluster.owner_of(key, orders).name not in shops)
            asker = next(one for one in cluster.awake if one is not cluster.owner_of(order, orders))
            assert await asker.node.call(place, order) == [1, 2, 1]
        assert len(set(runs)) == 2
        assert call_ids[0]
        assert len(set(call_ids)) == 1

    run_simulation(scenario, seed=seed)


def test_a_deletion_takes_effect_at_the_end_of_the_handler_and_once(seed: int) -> None:
    carts, runs = Service("carts"), list[str]()
    items = carts.own_keys(list[str], replicas=1)

    @carts.on("add", once=True)
    async def add(request: Request, item: str) -> list[str]:
        items.of(request).state.append(item)
        return items.of(request).state

    @carts.on("pay", once=True)
    async def pay(request: Request) -> list[str]:
        own = items.of(request)
        runs.append(request.node.name)
        await own.delete()
        if len(runs) == 1:
            raise ValueError("the first attempt fails, and deletes nothing")
        return own.state

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            first, *_ = await cluster.start(3, carts)
            await cluster.settled()
            await first.node.call(add, "k", "book")
            with pytest.raises(ValueError, match="the first attempt"):
                await first.node.call(pay, "k")
            assert await first.node.call(pay, "k") == ["book"]
            assert await first.node.call(add, "k", "pen") == ["pen"]

    run_simulation(scenario, seed=seed)
