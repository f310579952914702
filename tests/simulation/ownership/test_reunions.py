"""The sides of a partition meet again: an owner that knows it acknowledges only what stays."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.ownership.recovery.partition_recovery import PartitionRecovery
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.suite.planted_bugs import seeds_from
from tests.support.suite.tiers import all_but_first

if TYPE_CHECKING:
    from swimring.testing import SimNode

KEYS = [f"k{number}" for number in range(20)]
RATE = 60
"""Writes of each node a second."""


@dataclass
class Notes:
    """What was written to a key."""

    numbers: list[int] = field(default_factory=list)


notebook = Service("notes")
notes = notebook.own_keys(Notes, replicas=1)


@notebook.on("write", once=True)
async def write(request: Request, number: int) -> bool:
    """Write a number; return whether this node knows that a partition has ended, and has all members on its ring."""
    notes.of(request).state.numbers.append(number)
    return request.node.partition_ended is not None and len(request.node.ring()) == len(request.node.members)


@notebook.on("read", once=False)
async def read(request: Request) -> list[int]:
    return notes.of(request).state.numbers


async def find_lost(count: int, rate: float = RATE) -> list[str]:
    """Write from all nodes while a partition ends; return what was acknowledged and lost after it."""
    rng = dice("notes", current_seed())
    stays: dict[str, list[int]] = {key: [] for key in KEYS}
    written = 0

    async def keep_writing(node: SimNode) -> None:
        nonlocal written
        while True:
            await trio.sleep(rng.expovariate(rate))
            key, number, written = rng.choice(KEYS), written, written + 1
            with suppress(CallError):
                if await node.node.call(write, key, number):
                    stays[key].append(number)

    async with open_sim_cluster() as cluster:
        nodes = list(await cluster.start(count, notebook))
        await cluster.settled()
        for key in KEYS:
            await nodes[0].node.call(write, key, -1)
        async with trio.open_nursery() as nursery:
            with cluster.partition(nodes[:2], nodes[2:]):
                # Five nodes are cut off for so short a time that often only one side notices it.
                await trio.sleep(15 if count == 4 else rng.uniform(6, 10.5))
                for node in nodes:
                    nursery.start_soon(keep_writing, node)
                await trio.sleep(rng.uniform(0.1, 0.5))
            for key in KEYS:
                stays[key].clear()
            await trio.sleep(3)
            nursery.cancel_scope.cancel()
        await cluster.settled()
        kept = {key: await nodes[0].node.call(read, key) for key in KEYS}
        has_noticed = any(node.node.partition_ended for node in nodes)
        assert has_noticed or count == 5
        assert not has_noticed or sum(map(len, stays.values())) > 50
        return [f"{key}: {number}" for key in KEYS for number in stays[key] if number not in kept[key]]


@pytest.mark.quick
@pytest.mark.costly
@pytest.mark.parametrize("count", all_but_first(pytest.mark.slow, [4, 5]))
def test_what_an_owner_acknowledges_after_a_partition_is_not_lost(seed: int, count: int, in_a_sweep: bool) -> None:
    assert run_simulation(find_lost, count, 200 if in_a_sweep else RATE, seed=seed) == []


@pytest.mark.parametrize(("count", "first"), all_but_first(pytest.mark.release, [(4, 0), (5, 1)]))
def test_an_owner_that_asks_no_member_is_found(count: int, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def begin(recovery: PartitionRecovery, *_: object) -> None:
        recovery.last_reunion = datetime(2026, 1, 1, tzinfo=UTC)

    monkeypatch.setattr(PartitionRecovery, "_begin", begin)
    assert any(run_simulation(find_lost, count, seed=seed) for seed in seeds_from(first))
