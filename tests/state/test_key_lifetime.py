"""The ages at which copies count as missing and are dropped, in a model of nodes that learn of uses late or not at all.

The model has the stores of the product. Its owners change at random, messages take up to a second, and one node at a
time may be cut off.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest

from swimring.identity import Fence
from swimring.state import KeyLimits, ReplicaStore, StateCopy

if TYPE_CHECKING:
    from collections.abc import Callable

FORGET_AFTER = 100.0
STATE_KEY = ("cache", b"k")
STEPS = 400
JOURNEY = 1.0


class Model:
    """Four nodes, one key with one replica, and what callers saw."""

    def __init__(self, seed: int, *, drop_early: bool) -> None:
        self.rng = random.Random(seed)
        self.limits = KeyLimits("cache", forget_after=FORGET_AFTER)
        if drop_early:
            self.limits.drop_after = self.limits.ignore_after  # type: ignore[misc]
        self.stores = [ReplicaStore(limits_of=lambda _: self.limits) for _ in range(4)]
        self.now = 1_000.0
        self.away: int | None = None
        self.owner: int | None = None
        self.mail: list[tuple[float, Callable[[], object]]] = []
        self.wrong: list[str] = []
        self.fence = 0
        self.written = 0
        """The last write that a caller knows of."""
        self.used_at = 0.0

    def run(self) -> list[str]:
        for _ in range(STEPS):
            self.pass_time()
            chance = self.rng.random()
            if chance < 0.1:
                self.report_use(at_once=True)
                self.away = self.rng.choice([None, *range(4)])
            if chance < 0.25 or self.owner == self.away:
                self.report_use(at_once=True)
                self.owner = None
            if self.rng.random() < 0.65:
                self.call(write=self.rng.random() < 0.4)
        return self.wrong

    def pass_time(self) -> None:
        if self.rng.random() < 0.3:  # to a moment at which the rules matter
            age = self.rng.choice([FORGET_AFTER, self.limits.ignore_after, self.limits.drop_after])
            self.now = max(self.now, self.used_at + age + self.rng.uniform(-JOURNEY, JOURNEY))
        else:
            self.now += self.rng.expovariate(0.1)
        for due, deliver in [one for one in self.mail if one[0] <= self.now]:
            self.mail.remove((due, deliver))
            deliver()
        for store in self.stores:
            for _ in store.drop_ended(now=self.now):
                pass

    def reachable(self) -> list[int]:
        return [number for number in range(4) if number != self.away]

    def send(self, to: int, copy: StateCopy, *, at_once: bool = False) -> None:
        """Bring a copy, or the last use of one that is there, to another node. Its age stands still on the way."""
        idle, journey = self.now - copy.used_at, 0.0 if at_once else self.rng.uniform(0, JOURNEY)
        due = self.now + journey

        def deliver() -> None:
            arrived = StateCopy(
                state_key=STATE_KEY, fence=copy.fence, sequence=copy.sequence, replicas=1, state=copy.state,
                written=copy.written, used_at=due - idle,
            )  # fmt: skip
            if self.holds(to, copy):
                self.stores[to].touch(STATE_KEY, arrived.used_at)
            else:
                self.stores[to].put(arrived)

        if at_once:
            deliver()
        else:
            self.mail.append((due, deliver))

    def report_use(self, *, at_once: bool = False) -> None:
        copy = None if self.owner is None else self.stores[self.owner].get(STATE_KEY)
        if copy is None:
            return
        for number in self.reachable():
            if number != self.owner and self.holds(number, copy):
                self.send(number, copy, at_once=at_once)

    def call(self, *, write: bool) -> None:
        if self.now >= self.used_at + FORGET_AFTER:
            self.owner = None
        if self.owner is None:
            self.open(self.rng.choice(self.reachable()))
        assert self.owner is not None
        store, self.used_at = self.stores[self.owner], self.now
        if write:
            self.written += 1
            self.fence += 1
            copy = StateCopy(
                state_key=STATE_KEY, fence=Fence(self.fence, "n"), sequence=1, replicas=1,
                state=b"%d" % self.written, used_at=self.now,
            )  # fmt: skip
            store.put(copy)
            self.send(self.rng.choice([one for one in self.reachable() if one != self.owner]), copy, at_once=True)
        else:
            self.replace_replica()
            store.touch(STATE_KEY, self.now)
            self.report_use()

    def replace_replica(self) -> None:
        """Give the copy to another node if its replica is cut off, as the transfer does after a change of the ring."""
        assert self.owner is not None
        copy, others = self.stores[self.owner].get(STATE_KEY), [one for one in self.reachable() if one != self.owner]
        if copy is not None and not any(self.holds(one, copy) for one in others):
            self.send(self.rng.choice(others), copy, at_once=True)

    def holds(self, number: int, copy: StateCopy) -> bool:
        held = self.stores[number].get(STATE_KEY)
        return held is not None and held.version == copy.version

    def open(self, owner: int) -> None:
        copies = [copy for one in self.reachable() if (copy := self.stores[one].get(STATE_KEY)) is not None]
        newest = max(copies, key=lambda copy: (copy.version, copy.used_at), default=None)
        if newest is not None and self.stores[owner].has_ended(newest, now=self.now):
            newest = None
        found, idle = 0 if newest is None else int(newest.state), self.now - self.used_at
        if found and found < self.written:
            self.wrong.append(f"write {found} returned, {self.written} was the last, {idle:.1f} s after its last use")
        if found and idle > self.limits.ignore_after + 2 * JOURNEY:
            self.wrong.append(f"served {idle:.1f} s after its last use")
        if not found and self.written and idle < FORGET_AFTER:
            self.wrong.append(f"gone {idle:.1f} s after its last use")
        self.owner = owner
        self.written = found
        if newest is not None:
            self.send(owner, newest, at_once=True)


@pytest.mark.invariant
def test_keys_end_in_time_and_no_older_state_returns(seed: int) -> None:
    """Ten runs for each seed, because one takes a hundredth of a second."""
    runs = range(10 * seed, 10 * seed + 10)
    assert [wrong for run in runs for wrong in Model(run, drop_early=False).run()] == []


@pytest.mark.slow
def test_an_older_state_returns_if_copies_are_dropped_as_soon_as_they_count_as_missing() -> None:
    """A planted bug. It shows only if messages take as long as few networks allow, so no simulated cluster finds it."""
    assert any(Model(seed, drop_early=True).run() for seed in range(200))
