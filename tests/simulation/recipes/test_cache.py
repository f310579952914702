"""A cache loads each value once at a time and returns none that is too old, whatever happens to its nodes."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import NodeClosed
from swimring.recipes import Cache
from swimring.recipes.cache.shared_loads import SharedLoads
from swimring.testing import also_on_kill, current_seed, dice
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.counter_cluster import fail_one, grown
from tests.support.suite.planted_bugs import is_found

if TYPE_CHECKING:
    from swimring.testing import SimCluster, SimNode

FRESH, STALE = 2.0, 3.0
KEYS = [f"k{number}" for number in range(5)]


class Source:
    """What is behind a cache: numbers that rise, and what is wrong with those that callers get."""

    def __init__(self) -> None:
        self.pages = Cache("pages", int, load=self.load, fresh_for=FRESH, stale_for=STALE)
        self.rng = dice("source", current_seed())
        self.changed: dict[str, list[float]] = defaultdict(lambda: [0.0])
        """By key, when each number came."""
        self.invalidated: Counter[str] = Counter()
        """By key, the number that no call may be below."""
        self.loading: Counter[str] = Counter()
        self.wrong: list[str] = []
        self.reads = self.loads = 0

    async def load(self, key: str) -> int:
        if self.loading[key]:
            self.wrong.append(f"{trio.current_time():.2f}: a second load of {key}")
        self.loading[key] += 1
        self.loads += 1
        with also_on_kill(self.loading.subtract, [key]):
            found = len(self.changed[key]) - 1
            await trio.sleep(self.rng.choice([0, 0.1, 1.5]))
            return found

    async def read(self, node: SimNode) -> None:
        """Read all the time through one node."""
        while True:
            await trio.sleep(self.rng.uniform(0, 0.2))
            key, began = self.rng.choice(KEYS), trio.current_time()
            least = self.invalidated[key]
            if not node.running:
                continue
            try:
                found = await self.pages.get(node.node, key)
            except NodeClosed:
                continue
            self.reads += 1
            assert found is not None
            replaced = self.changed[key][found + 1 :]
            if found < least:
                self.wrong.append(f"{began:.2f}: {key} is {found} after the invalidation of all below {least}")
            if replaced and replaced[0] < began - FRESH - STALE:
                self.wrong.append(f"{began:.2f}: {key} is {found}, which has ended at {replaced[0]:.2f}")

    async def change(self, cluster: SimCluster) -> None:
        """Change values, and invalidate some of them."""
        while True:
            await trio.sleep(self.rng.uniform(0, 1))
            key = self.rng.choice(KEYS)
            self.changed[key].append(trio.current_time())
            if self.rng.random() < 0.5:
                number = len(self.changed[key]) - 1
                await self.pages.invalidate(cluster.nodes[0].node, key)
                self.invalidated[key] = max(number, self.invalidated[key])


async def run_under_faults(cluster: SimCluster) -> list[str]:
    """Let one node fail after the other while callers read; return what went wrong."""
    source, rng = Source(), dice("faults", current_seed())
    nodes = await cluster.start(4, source.pages, profile=QUICK)
    await grown(cluster)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(source.change, cluster)
        for node in nodes:
            nursery.start_soon(source.read, node)
        for _ in range(2):
            await trio.sleep(rng.uniform(0, 3))
            await fail_one(cluster, nodes[1:])
        nursery.cancel_scope.cancel()
    assert source.reads > 100
    return source.wrong


@pytest.mark.costly
async def test_values_are_loaded_once_at_a_time_and_are_new_enough(cluster: SimCluster, seed: int) -> None:
    assert await run_under_faults(cluster) == []


def test_loads_that_go_on_after_their_callers_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SharedLoads, "_end_unneeded", lambda *_: None)
    assert is_found(run_under_faults, first=7)
