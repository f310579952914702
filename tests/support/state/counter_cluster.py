"""Counters on a simulated cluster: keys with state, calls that count, and whether any count was lost."""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import trio

from swimring import Reminder
from swimring.errors import CallError, NodeClosed
from swimring.service import Request, Service
from swimring.testing import current_seed, dice

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from swimring.identity import Fence
    from swimring.testing import SimCluster, SimNode


@dataclass
class Count:
    """The state of one counter."""

    value: int = 0


class Counters:
    """A service of counters, what callers of ``add`` were told about each, and which calls of ``read`` went wrong."""

    def __init__(
        self,
        *,
        replicas: int = 2,
        sync: bool = True,
        work: float = 0.0,
        idle: float = 300.0,
        budget: float = 1.0,
        durable: bool = False,
    ) -> None:
        self.service = Service("counter")
        kept = {"durable": True} if durable else {"replicas": replicas, "sync": sync}
        self.owned = self.service.own_keys(Count, idle=idle, budget=budget, **kept)
        self.acknowledged: Counter[str] = Counter()
        self.maybe: Counter[str] = Counter()
        self.refused: list[CallError] = []
        self.failures: Counter[str] = Counter()
        self.bad_reads: list[str] = []
        self.slowest = 0.0
        self.hung = 0
        self.patience = 60.0
        self._numbers = itertools.count()
        self.work = work

        @self.service.on("add", once=False)
        async def add(request: Request, by: int = 1) -> int:
            own = self.owned.of(request)
            own.state.value += by
            await trio.sleep(self.work)
            await own.checkpoint()
            return own.state.value

        @self.service.on("read", idempotent=True)
        async def read(request: Request) -> int:
            return self.owned.of(request).state.value

        self.add, self.read = add, read
        self.add_merged = self.service.on("add merged", once=True, pure=True)(self._add_merged)

    async def _add_merged(self, request: Request) -> int:
        self.owned.of(request).state.value += 1
        return self.owned.of(request).state.value

    async def add_one(self, cluster: SimCluster, key: str, *, is_merged: bool = False) -> None:
        """Count once, from some node, and note what came of it."""
        asker = self._asker(cluster, key)
        node, began = asker.node, trio.current_time()
        with trio.move_on_after(self.patience) as patience:
            try:
                await node.call(self.add_merged if is_merged else self.add, key)
            except NodeClosed:
                if trio.current_time() > began:  # the caller has ended between two attempts
                    self.maybe[key] += 1
                return
            except CallError as error:
                self.failures[type(error).__name__] += 1
                if not asker.running or asker.node is not node or error.maybe_executed:
                    self.maybe[key] += 1
                else:
                    self.refused.append(error)
                return
            self.acknowledged[key] += 1
            self.slowest = max(self.slowest, trio.current_time() - began)
        if patience.cancelled_caught:
            self.maybe[key] += 1
            self.hung += 1

    async def read_one(self, cluster: SimCluster, key: str) -> None:
        """Read once, from some node; it has to count all that was acknowledged before."""
        asker = self._asker(cluster, key)
        node, began, least, outcome = asker.node, trio.current_time(), self.acknowledged[key], "no answer"
        with trio.move_on_after(self.patience):
            try:
                value = await node.call(self.read, key)
                outcome = "" if value >= least else f"{value}, not {least}"
            except CallError as error:
                outcome = repr(error) if asker.running and asker.node is node else ""
            except NodeClosed:
                outcome = ""
        if outcome:
            self.bad_reads.append(f"{key} asked at {began:.2f} by {asker.name}: {outcome}")

    def _asker(self, cluster: SimCluster, key: str) -> SimNode:
        return dice("asker", current_seed(), next(self._numbers), key).choice(cluster.awake)

    @asynccontextmanager
    async def load(
        self, cluster: SimCluster, *, keys: int = 40, rate: float = 100, reads: float = 0.3, merged: float = 0.0
    ) -> AsyncIterator[None]:
        """Count at random moments while the block runs, or read in ``reads`` of the calls; all end before it does.

        ``merged`` times a second, four group commit of one key begin together.
        """
        async with trio.open_nursery() as calls, trio.open_nursery() as making:
            making.start_soon(self._make_calls, cluster, calls, keys, rate, reads)
            if merged:
                making.start_soon(self._make_merged_calls, cluster, calls, keys, merged)
            yield
            making.cancel_scope.cancel()

    async def _make_calls(self, cluster: SimCluster, calls: trio.Nursery, keys: int, rate: float, reads: float) -> None:
        rng = dice("counters", current_seed(), keys)
        while True:
            await trio.sleep(rng.expovariate(rate))
            if cluster.awake:
                call = self.read_one if rng.random() < reads else self.add_one
                calls.start_soon(call, cluster, f"c{rng.randrange(keys)}")

    async def _make_merged_calls(self, cluster: SimCluster, calls: trio.Nursery, keys: int, rate: float) -> None:
        rng = dice("merged counters", current_seed(), keys)
        while True:
            await trio.sleep(rng.expovariate(rate))
            key = f"c{rng.randrange(keys)}"
            for _ in range(4 if cluster.awake else 0):
                calls.start_soon(partial(self.add_one, cluster, key, is_merged=True))

    async def wrong(self, cluster: SimCluster, *, exact: bool = False) -> list[str]:
        """What counters say that does not fit what callers were told; with ``exact``, nothing may be in doubt."""
        node, wrong = cluster.awake[0].node, []
        for key in sorted({*self.acknowledged, *self.maybe}):
            with trio.fail_after(60):
                value = await node.call(self.read, key)
            least, most = self.acknowledged[key], self.acknowledged[key] + self.maybe[key]
            if not least <= value <= (least if exact else most):
                wrong.append(f"{key}: {value}, acknowledged {least}, in doubt {self.maybe[key]}")
        return wrong


def open_at_once(cluster: SimCluster) -> dict[tuple[str, bytes], list[tuple[str, Fence]]]:
    """For each key that is open, by whom and under which fence, by the word of all nodes that are awake."""
    found: dict[tuple[str, bytes], list[tuple[str, Fence]]] = {}
    for one in cluster.awake:
        for open_key in one.node.ownership.open_keys():
            found.setdefault((open_key.service, open_key.key), []).append((one.name, open_key.fence))
    return found


def one_owner_at_a_time(cluster: SimCluster) -> Iterator[str]:
    """An invariant for clusters without partitions and pauses."""
    for key, owners in open_at_once(cluster).items():
        if len(owners) > 1:
            yield f"{key} is open at {owners}"


async def grown(cluster: SimCluster) -> None:
    """Wait until all nodes see each other, and those that came have taken all their keys, in steps of a second."""
    await cluster.settled()
    await trio.sleep(8)
    await cluster.settled()


async def fail_one(cluster: SimCluster, among: Sequence[SimNode] | None = None) -> None:
    """Let one node crash, leave, take other keys or be cut off for a moment, and wait until all copies are replaced."""
    ends = 2 * [("crash", 0, 0), ("crash", 0, 8), ("drain", 0, 0)]
    await cluster.random_fault(kinds=[*ends, ("weight", 0, 8), ("weight", 0, 8), ("partition", 0, 1)], among=among)
    await grown(cluster)


def add_reminder(service, owned):
    """Give a service a reminder that does nothing, and return the handler that sets it."""

    @owned.on_reminder("ring", once=False)
    async def ring(request: Request, reminder: Reminder) -> None:
        pass

    @service.on("remind", once=True)
    async def remind(request: Request, after: float) -> None:
        await owned.of(request).remind("ring", after=after)

    return remind
