"""Keys with ``forget_after``: how long they live, and that no state returns after its end."""

from __future__ import annotations

import gc
from collections import Counter
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import CallError, NodeClosed
from swimring.service import KeyState, Request, Service
from swimring.state import copy_memory
from swimring.testing import SimulatedHost, current_seed, dice, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.ownership_nodes import open_nodes

if TYPE_CHECKING:
    from swimring.testing import SimCluster

FORGET_AFTER = 16.0
GRACE = 4.0
"""Instead of 10 s, so that a simulation needs less time."""
HOUR = 3600.0
REPORTED_WITHIN = 0.5
"""Seconds in which the replicas learn of a use after a long pause."""
JOURNEYS = 1.0
"""Seconds for which a copy may be on its way: its age does not grow meanwhile."""


def count_entries() -> int:
    """Count the entries of all dicts, sets and lists."""
    gc.unfreeze()
    gc.collect()
    return sum(len(one) for one in gc.get_objects() if isinstance(one, dict | set | list))


@pytest.fixture
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let keys end within `GRACE`."""
    assert copy_memory.LEAST_GRACE == 10
    monkeypatch.setattr(copy_memory, "LEAST_GRACE", GRACE)


class Visits:
    """Counters that are called now and then, and what is wrong with the answers."""

    def __init__(self) -> None:
        self.service = Service("visits")
        self.owned = self.service.own_keys(int, replicas=1, idle=7.0, forget_after=FORGET_AFTER)
        self.used_at: dict[str, tuple[float, float]] = {}
        """By key, between which times the last use was."""
        self.counts: Counter[str] = Counter()
        self.wrong: list[str] = []
        self.outcomes: Counter[str] = Counter()

        @self.service.on("visit", once=False)
        async def visit(request: Request) -> int:
            own = self.owned.of(request)
            own.state += 1
            await own.checkpoint()
            return own.state

        @self.service.on("look", idempotent=True)
        async def look(request: Request) -> int:
            return self.owned.of(request).state

        self.visit, self.look = visit, look

    async def call(self, cluster: SimCluster, key: str, *, write: bool) -> None:
        """Call one key, and compare its age with what its state shows."""
        node = dice("asker", current_seed(), trio.current_time()).choice(cluster.awake).node
        began, (earliest, latest) = trio.current_time(), self.used_at.get(key, (-1e9, -1e9))
        try:
            count = await node.call(self.visit if write else self.look, key)
        except (CallError, NodeClosed) as error:
            self.outcomes[type(error).__name__] += 1
            self.used_at.pop(key, None)  # it may have run
            self.counts[key] = -1
            return
        ended = trio.current_time()
        before, known = count - write, self.counts[key]
        if known > 0 and ended < earliest + FORGET_AFTER and before != known:
            self.wrong.append(
                f"{key} at {ended:.1f}: {before}, not {known}, {ended - earliest:.1f} s after its last use"
            )
        if known > 0 and began > latest + FORGET_AFTER + GRACE + JOURNEYS and before:
            self.wrong.append(f"{key} at {began:.1f}: {before}, {began - latest:.1f} s after its last use")
        self.outcomes["kept" if before else "new"] += 1
        self.counts[key] = count
        self.used_at[key] = began, ended

    def forget_uses_since(self, time: float) -> None:
        """Expect nothing of keys whose last use may have ended with its node."""
        for key, (_, latest) in self.used_at.items():
            if latest > time:
                self.counts[key] = -1

    async def keep_calling(self, cluster: SimCluster, key: str) -> None:
        """Call one key after pauses of any length, until cancelled."""
        rng = dice(key, current_seed())
        while True:
            await trio.sleep(rng.expovariate(1 / rng.choice([1, 12, 24])))
            await self.call(cluster, key, write=rng.random() < 0.5)


async def disturb(cluster: SimCluster, visits: Visits) -> None:
    """Let nodes crash, leave, and return, one after the other."""
    rng = dice("faults", current_seed())
    for _ in range(3):
        await trio.sleep(rng.uniform(5, 15))
        fault = rng.choice(["crash", "drain"])
        if fault == "crash":
            visits.forget_uses_since(trio.current_time() - REPORTED_WITHIN)
        await cluster.random_fault(kinds=[(fault, 2, 8)])
        await cluster.settled()


@pytest.mark.costly
@pytest.mark.usefixtures("refrozen_heap")
def test_the_memory_of_a_cache_stays_the_same_from_day_to_day(
    seed: int, monkeypatch: pytest.MonkeyPatch, in_a_sweep: bool
) -> None:
    """New keys come all the time. Nodes without gossip, so that a week takes seconds."""
    for bound in (
        "calls.balancing.rings._MAX_CACHED_OWNERS",
        "placement.ring_history._MAX_CACHED",
        "ring.hashring._MOST_FOUND",
    ):
        monkeypatch.setattr(f"swimring.{bound}", 2)  # so the caches of look-ups are full on the first day
    pages = Service("kv").own_keys(bytes, replicas=1, idle=HOUR / 2, forget_after=3 * HOUR)
    days = 6 if in_a_sweep else 3
    an_hour = 5  # keys; two or three are open at a time

    async def write(own: KeyState[bytes]) -> None:
        own.state = b"x" * 100
        await own.checkpoint()

    async def scenario() -> None:
        hosts = {name: SimulatedHost(name, seed=current_seed()) for name in "ab"}
        async with open_nodes("a", "b", hosts=hosts, states=[pages], patience=HOUR) as (a, b):
            sizes, entries = list[int](), list[int]()
            for number in range(days * 24 * an_hour + 1):
                key = f"page-{number}"
                owner = a if a.rings.owner("kv", key).name == "a" else b  # type: ignore[union-attr]
                await owner.ownership.run(pages, key, write)
                await trio.sleep(HOUR / an_hour)
                day, rest = divmod(number, 24 * an_hour)
                if day and not rest:
                    sizes.append(a.ownership.store.size + b.ownership.store.size)
                if day in {1, days} and not rest:  # a leak only grows, and a look at all objects of the suite is slow
                    for one in (a, b):
                        one.said.clear()
                    entries.append(count_entries())
            assert sizes[0] > 2 * 100 * 2.6 * an_hour
            assert entries[1] < entries[0] + 2 * (days - 1) * an_hour  # a leak in one key of 10 is more
            assert max(sizes) < 1.1 * sizes[0]

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
@pytest.mark.invariant
@pytest.mark.usefixtures("short_grace")
async def test_a_key_lives_as_long_as_promised_and_not_longer(cluster: SimCluster, seed: int) -> None:
    visits = Visits()
    await cluster.start(3, visits.service, profile=QUICK)
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        for number in range(15):
            nursery.start_soon(visits.keep_calling, cluster, f"k{number}")
        await disturb(cluster, visits)
        nursery.cancel_scope.cancel()
    assert not visits.wrong, "\n".join(visits.wrong)
    assert min(visits.outcomes["kept"], visits.outcomes["new"]) > 3
    await trio.sleep(FORGET_AFTER + 4 * GRACE)
    assert [len(one.node.ownership.store) for one in cluster.running] == [0] * 3


@pytest.mark.swimring(skip_time=False)
@pytest.mark.parametrize("options", [{"replicas": 1}, {"durable": True}], ids=str)
@pytest.mark.parametrize("is_first_call", [False, True], ids=["after a write", "with the first write"])
async def test_a_running_call_keeps_the_copies_and_the_row_in_use(cluster, short_grace, options, is_first_call):
    service = Service("counter")
    counters = service.own_keys(int, forget_after=FORGET_AFTER, **options)

    @service.on("add", once=False)
    async def add(request: Request, *, stays: bool = False) -> int:
        counters.of(request).state += 1
        await counters.of(request).checkpoint()
        if stays:
            await trio.sleep_forever()
        return counters.of(request).state

    @service.on("stay")
    async def stay(request: Request) -> None:
        await trio.sleep_forever()

    nodes = await cluster.start(3, service)
    await cluster.settled()
    owner = cluster.owner_of("a")
    caller = next(one for one in nodes if one is not owner).node
    with trio.move_on_after(2 * (FORGET_AFTER + GRACE)):
        await caller.call(add, "a", stays=is_first_call)
        await caller.call(stay, "a")
    owner.crash()  # before the end of the call reaches it
    await cluster.settled()
    assert await caller.call(add, "a") == 2
