"""One side of a partition writes, the other one only reads: the writes are there when the partition is over."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import CallError, NodeClosed
from swimring.service import Request, Service
from swimring.state import precedence_of
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK

if TYPE_CHECKING:
    from swimring.testing import SimCluster, SimNode

KEYS = [f"k{number}" for number in range(6)]
KINDS = ["plain", "crash", "joins", "crash and joins", "counted reads", "asynchronous"]
"""What else happens during the partition."""


@dataclass
class Record:
    """A value that is written, and the number of reads since, which no checkpoint stores."""

    value: int = 0
    reads: int = 0


class Records:
    """A service of records. It can put a save off only with ``one_at_a_time=False``."""

    def __init__(
        self, *, counts_reads: bool = False, one_at_a_time: bool = True, sync: bool = True, replicas: int = 3
    ) -> None:
        self.service = Service("records")
        self.owned = self.service.own_keys(Record, replicas=replicas, sync=sync, one_at_a_time=one_at_a_time)

        @self.service.on("write", once=False)
        async def write(request: Request, value: int) -> int:
            own = self.owned.of(request)
            async with own.turn():
                own.state.value = value
                await own.checkpoint()
                return own.state.value

        @self.service.on("read", idempotent=True)
        async def read(request: Request) -> int:
            own = self.owned.of(request)
            async with own.turn(save=False):
                own.state.reads += counts_reads
                return own.state.value

        @self.service.on("give up", once=False)
        async def give_up(request: Request, value: int) -> int:
            """Abandon a checkpoint, and leave a later state to the hand-off."""
            own = self.owned.of(request)
            async with own.turn(save=False):
                own.state.value = value
                with trio.move_on_after(0.2):
                    await own.checkpoint()
                own.state.value = value + 1
                return own.state.value

        self.write, self.read, self.give_up = write, read, give_up


class Sides:
    """A cluster whose one side writes and whose other side reads, while a partition separates them."""

    def __init__(self, cluster: SimCluster, records: Records) -> None:
        self._cluster = cluster
        self._records = records
        self._rng = dice("sides", current_seed())
        self.sides = [["n1", "n2", "n6"], ["n3", "n4", "n5", "n7"]]
        self._rng.shuffle(self.sides)
        self.writing, self.reading = self.sides
        self.acknowledged = dict.fromkeys(KEYS, 1)

    def any_of(self, side: list[str]) -> SimNode:
        return self._rng.choice([one for one in self._cluster.awake if one.name in side])

    async def write_all(self, value: int) -> None:
        for key in KEYS:
            with trio.move_on_after(30), contextlib.suppress(CallError, NodeClosed):
                await self.any_of(self.writing).node.call(self._records.write, key, value)
                self.acknowledged[key] = value

    async def read_all(self) -> None:
        while True:
            for key in KEYS:
                with trio.move_on_after(30), contextlib.suppress(CallError, NodeClosed):
                    await self.any_of(self.reading).node.call(self._records.read, key)
            await trio.sleep(self._rng.uniform(1, 5))

    async def use(self, kind: str) -> None:
        """Write and read while the partition lasts; ``kind`` names what else happens."""
        rng = self._rng
        await trio.sleep(rng.uniform(0, 15))
        await self.write_all(2)
        if "crash" in kind:
            self.any_of(self.writing if rng.random() < 0.7 or len(self.reading) == 3 else self.reading).crash()
        if "joins" in kind:
            await self._cluster.start(2, self._records.service, profile=QUICK)
        if rng.random() < 0.5:
            await self.write_all(3)
        await trio.sleep(rng.uniform(0, 15))

    async def find_lost(self) -> list[str]:
        """Return the keys whose last acknowledged write is missing, soon after the partition and later."""
        lost = []
        for moment in ("soon", "later"):
            await trio.sleep(5)
            for key, least in self.acknowledged.items():
                value = await self._rng.choice(self._cluster.awake).node.call(self._records.read, key)
                if value < least:
                    lost.append(f"{key}: {moment} {value}, acknowledged {least}")
        return lost


async def one_side_writes(kind: str) -> list[str]:
    """Return the keys whose last acknowledged write is missing in the end."""
    counts_reads = kind == "counted reads"
    records = Records(counts_reads=counts_reads, one_at_a_time=not counts_reads, sync=kind != "asynchronous")
    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(5, records.service, profile=QUICK)
        await cluster.settled()
        for key in KEYS:
            await nodes[0].node.call(records.write, key, 1)
        sides = Sides(cluster, records)
        with cluster.network.partition(*sides.sides):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sides.read_all)
                await sides.use(kind)
                nursery.cancel_scope.cancel()
        await cluster.settled()
        return await sides.find_lost()


@pytest.mark.invariant
def test_writes_of_one_side_win_over_reads_of_the_other(seed: int) -> None:
    assert run_simulation(one_side_writes, KINDS[seed % len(KINDS)], seed=seed) == []


@pytest.mark.quick
def test_writes_are_lost_if_an_opening_counts_as_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """A planted bug: versions alone decide which copy wins."""
    monkeypatch.setattr(precedence_of, "__code__", (lambda version, _written: (version, version)).__code__)
    assert any(run_simulation(one_side_writes, "plain", seed=seed) for seed in range(200))


async def abandon_a_checkpoint_before_a_drain(told: list[object]) -> None:
    """Add the answer of the call to ``told``, and the value that is read after its owner has left in good order."""
    records = Records(replicas=1, one_at_a_time=False)
    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(4, records.service)
        asker, _ = await cluster.start(2, records.service, weight=0)
        await cluster.settled()
        await asker.node.call(records.write, "k", 1)
        owner = cluster.owner_of("k", records.service)
        with cluster.one_way([one for one in nodes if one is not owner], [owner]):
            told.append(await owner.node.call(records.give_up, "k", 2))
        await trio.sleep(dice("then", current_seed()).uniform(0, 3))
        await owner.drain()
        told.append(await asker.node.call(records.read, "k"))


def test_a_hand_off_wins_over_a_checkpoint_that_was_abandoned_before_it(seed: int) -> None:
    told: list[object] = []
    run_simulation(abandon_a_checkpoint_before_a_drain, told, seed=seed)
    assert told == [3, 3]


async def stop_an_owner_while_it_writes(told: list[object]) -> None:
    """Add the outcome of that write to ``told``, the answer of the next owner meanwhile, and the value in the end."""
    records, rng = Records(replicas=1), dice("still", current_seed())
    async with open_sim_cluster() as cluster:
        await cluster.start(5, records.service)
        asker, _ = await cluster.start(2, records.service, weight=0)
        await cluster.settled()
        await asker.node.call(records.write, "k", 1)
        owner = cluster.owner_of("k", records.service)

        async def write() -> None:
            try:
                told.append(await owner.node.call(records.write, "k", 2))
            except (CallError, NodeClosed) as error:
                told.append(type(error).__name__)

        async with trio.open_nursery() as nursery:
            with cluster.partition([owner], [one for one in cluster.nodes if one is not owner]):
                nursery.start_soon(write)
                await trio.sleep(rng.uniform(0.05, 0.4))
                owner.pause()
                await trio.sleep(20)
                meanwhile = await asker.node.call(records.read, "k")
            owner.resume()
        await cluster.settled()
        await trio.sleep(15)
        told += [meanwhile, await asker.node.call(records.read, "k")]


@pytest.mark.invariant
def test_a_failed_write_does_not_return_after_the_next_owner_has_answered_without_it(seed: int) -> None:
    told: list[object] = []
    run_simulation(stop_an_owner_while_it_writes, told, seed=seed)
    assert told == ["OwnershipLost", 1, 1]


@pytest.mark.costly
def test_keys_of_one_side_have_all_copies_soon_after_a_partition_in_which_the_other_side_read_them(seed: int) -> None:
    async def scenario() -> None:
        records = Records(replicas=2)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(6, records.service, profile=QUICK)
            await cluster.settled()
            left, right = nodes[:3], nodes[3:]  # a smaller side would refuse the keys of the other
            with cluster.partition(left, right):
                await trio.sleep(15)
                for key in KEYS:
                    assert await left[0].node.call(records.write, key, 2) == 2
                    assert await right[0].node.call(records.read, key) == 0
            await cluster.settled()
            await trio.sleep(10)
            assert [one.node.ownership_statistics().keys_left for one in nodes] == [0] * 6
            assert [await right[0].node.call(records.read, key) for key in KEYS] == [2] * len(KEYS)

    run_simulation(scenario, seed=seed)
