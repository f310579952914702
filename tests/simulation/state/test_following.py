"""Followers of keys while nodes are killed, leave or are cut off never go back, and end with the newest state."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.calls.routing.followed_stream import FollowedStream
from swimring.errors import CallError, HandlerFailed, NodeClosed, OwnershipLost
from swimring.service import Endpoint, Request, Service
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.suite.planted_bugs import is_found

if TYPE_CHECKING:
    from swimring.testing import SimCluster, SimNode

KEYS = [f"m{number}" for number in range(3)]
FAULTS = [("crash", 0, 5), ("drain", 0, 2), ("pause", 0, 12), None]
"""None is a partition in which a follower stays with a node that keeps the state."""


@dataclass(frozen=True, order=True)
class Mark:
    """The state of one key: the fence under which it was written, and the number of the write among all."""

    fence: int = 0
    owner: str = ""
    number: int = 0


class Marks:
    """A service of marks, and what its followers have seen."""

    def __init__(self, *, replicas: int = 2, sync: bool = True, forget_after: float | None = None) -> None:
        self.service = Service("marks")
        self.owned = self.service.own_keys(Mark, replicas=replicas, sync=sync, forget_after=forget_after)
        self.seen: dict[tuple[str, str], list[Mark | None]] = {}
        self.gaps = 0
        self._numbers = itertools.count(1)

        @self.service.on("write", once=False)
        async def write(request: Request) -> Mark:
            own = self.owned.of(request)
            own.state = Mark(own.fence.number, own.fence.owner, next(self._numbers))
            await own.checkpoint()
            return own.state

        @self.service.on("delete")
        async def delete(request: Request) -> None:
            await self.owned.of(request).delete()

        @self.service.on("read", idempotent=True)
        async def read(request: Request) -> Mark:
            own = self.owned.of(request)
            if not own.kept:
                await own.checkpoint()
            return own.state

        @self.service.on("watch", idempotent=True)
        async def watch(request: Request) -> AsyncIterator[Mark | None]:
            async for mark in self.owned.of(request).changes():
                yield mark

        self.write, self.delete, self.read, self.watch = write, delete, read, watch

    async def follow(self, follower: SimNode, key: str, *, slow: float = 0.0) -> None:
        """Follow a key until cancelled."""
        seen = self.seen[follower.name, key] = []
        async with follower.node.follow(self.watch, key) as marks:
            async for mark in marks:
                seen.append(mark)
                self.gaps += marks.gaps
                await trio.sleep(slow)

    async def write_for_ever(self, cluster: SimCluster, *, rate: float = 6) -> None:
        rng = dice("writes", current_seed())
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(rng.expovariate(rate))
                if cluster.awake:
                    change = self.delete if rng.random() < 0.1 else self.write
                    nursery.start_soon(self._change, change, rng.choice(cluster.awake), rng.choice(KEYS))

    async def _change(self, change: Endpoint[[], object], asker: SimNode, key: str) -> None:
        try:
            with trio.move_on_after(20):
                await asker.node.call(change, key)
        except CallError, NodeClosed:
            pass

    def find_steps_back(self) -> list[str]:
        """Return where a follower has seen an older state after a newer one, or one state twice."""
        wrong = []
        for (name, key), seen in self.seen.items():
            newest = Mark()
            for before, mark in itertools.pairwise([None, *seen]):
                if mark is not None:
                    wrong += [f"{name} went back from {newest} to {mark} at {key}"] if mark < newest else []
                    wrong += [f"{name} saw {mark} of {key} twice"] if mark == before else []
                    newest = max(mark, newest)
        return wrong

    async def find_outdated(self, cluster: SimCluster) -> list[str]:
        """Return where a follower does not have the state that a call returns, after quiet."""
        newest = dict[str, Mark]()
        for key in KEYS:
            with trio.fail_after(30):
                newest[key] = await cluster.awake[0].node.call(self.read, key)  # which may keep it first
        await trio.sleep(2)
        last = {(name, key): seen[-1] or Mark() for (name, key), seen in self.seen.items()}
        return [
            f"{name} has {mark} of {key}, not {newest[key]}"
            for (name, key), mark in last.items()
            if mark != newest[key]
        ]


async def follow_under_faults(cluster: SimCluster) -> list[str]:
    """Let nodes fail while two nodes follow keys that are written; return what is wrong in the end."""
    marks, fault = Marks(replicas=1), FAULTS[current_seed() % len(FAULTS)]
    rng = dice("sides", current_seed())
    keepers = await cluster.start(3, marks.service, profile=QUICK)
    followers = await cluster.start(2, profile=QUICK)
    await cluster.settled()
    async with trio.open_nursery() as following:
        for number, key in enumerate(KEYS):
            for follower in followers:
                following.start_soon(lambda f=follower, k=key, n=number: marks.follow(f, k, slow=0.3 * n))
        async with trio.open_nursery() as writing:
            writing.start_soon(marks.write_for_ever, cluster)
            for _ in range(2):
                await trio.sleep(1)
                if fault:
                    await cluster.random_fault(kinds=[fault], among=keepers)
                else:
                    with cluster.isolate([rng.choice(keepers), followers[0]]):
                        await trio.sleep(rng.uniform(0, 15))
                await cluster.settled()
            writing.cancel_scope.cancel()
        await trio.sleep(10)
        wrong = await marks.find_outdated(cluster)
        following.cancel_scope.cancel()
    wrong += [f"{marks.gaps} gaps"] if marks.gaps else []
    wrong += [f"{place} was hardly followed" for place, seen in marks.seen.items() if len(seen) < 3]
    return wrong + marks.find_steps_back()


@pytest.mark.quick
@pytest.mark.invariant
async def test_a_follower_never_goes_back_and_ends_with_the_newest_state(cluster: SimCluster, seed: int) -> None:
    assert await follow_under_faults(cluster) == []


@pytest.mark.slow
def test_followers_go_back_if_they_ignore_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """A planted bug: a follower takes each item that the next owner sends."""
    is_news = FollowedStream._is_news
    monkeypatch.setattr(FollowedStream, "_is_news", lambda *arguments: is_news(*arguments) or True)
    assert is_found(follow_under_faults)


def test_a_follower_does_not_go_back_to_the_state_that_is_left_after_a_crash(seed: int) -> None:
    async def scenario() -> None:
        marks = Marks(sync=False)  # a crash can lose the last writes, which followers have seen
        async with open_sim_cluster() as cluster:
            keepers = await cluster.start(4, marks.service)
            follower, *_ = await cluster.start(1)
            await cluster.settled()
            async with trio.open_nursery() as following:
                for key in KEYS:
                    following.start_soon(marks.follow, follower, key)
                for key in KEYS:
                    await follower.node.call(marks.write, key)
                await trio.sleep(2)
                owner = cluster.owner_of(KEYS[0])
                with cluster.partition([owner], [node for node in keepers if node is not owner]):
                    lost = await follower.node.call(marks.write, KEYS[0])
                    await trio.sleep(0.1)
                    owner.crash()
                await trio.sleep(20)
                assert marks.seen[follower.name, KEYS[0]][-1] == lost
                assert await follower.node.call(marks.read, KEYS[0]) < lost
                newest = await follower.node.call(marks.write, KEYS[0])
                await trio.sleep(1)
                assert marks.seen[follower.name, KEYS[0]][-1] == newest
                following.cancel_scope.cancel()
            assert marks.find_steps_back() == []

    run_simulation(scenario, seed=seed)


def test_a_follower_does_not_keep_its_key_alive_and_sees_its_end(seed: int) -> None:
    async def scenario() -> None:
        marks = Marks(forget_after=60)
        async with open_sim_cluster() as cluster:
            node, *_ = await cluster.start(3, marks.service)
            await cluster.settled()
            first = await node.node.call(marks.write, "m")
            async with trio.open_nursery() as following:
                following.start_soon(marks.follow, node, "m")
                await trio.sleep(55)
                assert marks.seen[node.name, "m"] == [first]
                await trio.sleep(5 + 10 + 0.2)  # the grace period is 10 s
                assert marks.seen[node.name, "m"] == [first, None]
                second = await node.node.call(marks.write, "m")
                await trio.sleep(1)
                assert marks.seen[node.name, "m"] == [first, None, second]
                following.cancel_scope.cancel()
            assert marks.gaps == 0

    run_simulation(scenario, seed=seed)


def test_a_plain_stream_of_states_fails_when_its_key_ends(seed: int) -> None:
    async def scenario() -> None:
        marks = Marks(forget_after=60)
        async with open_sim_cluster() as cluster:
            node, *_ = await cluster.start(3, marks.service)
            await cluster.settled()
            first = await node.node.call(marks.write, "m")
            async with node.node.open(marks.watch, "m") as states:
                assert await anext(states) == first
                with pytest.raises(OwnershipLost, match="the key was not used, and ended under its readers"):
                    await anext(states)

    run_simulation(scenario, seed=seed)


def test_a_follower_that_does_not_read_delays_no_call(seed: int) -> None:
    async def scenario() -> None:
        marks = Marks()
        async with open_sim_cluster() as cluster:
            follower, *_ = await cluster.start(3, marks.service)
            await cluster.settled()
            async with follower.node.follow(marks.watch, "m") as followed:
                await anext(followed)
                began = trio.current_time()
                for _ in range(100):
                    await follower.node.call(marks.write, "m")
                assert trio.current_time() - began < 2
                newest = await follower.node.call(marks.read, "m")
                with trio.fail_after(1):
                    while await anext(followed) != newest:
                        pass

    run_simulation(scenario, seed=seed)


async def test_a_handler_that_notices_the_end_of_its_node_is_opened_again_unless_it_cannot_begin(cluster):
    service, openings = Service("ticks"), itertools.count()

    @service.on("watch", idempotent=True)
    async def watch(request: Request) -> AsyncIterator[int]:
        if (number := next(openings)) < 2:
            yield number
        raise NodeClosed("the node has left")

    await cluster.start(1, service)
    (follower,) = await cluster.start(1)
    await cluster.settled()
    async with follower.node.follow(watch, None) as items:
        assert [await anext(items), await anext(items)] == [0, 1]
        with pytest.raises(HandlerFailed, match="NodeClosed"):
            await anext(items)
