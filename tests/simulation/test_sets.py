"""Members of a set come and go once, while owners are killed and calls are given up half way."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring.ownership import activations
from swimring.recipes import Sets
from swimring.testing import current_seed, dice, run_simulation
from tests.support.owner_kills import kill_owners

if TYPE_CHECKING:
    import random

    from swimring import Node

NAME = "s"


@dataclass(eq=False)
class Reading:
    """What a caller has learned between two moments."""

    began: float
    ended: float
    there: set[int]
    """Members that are in the set."""
    gone: set[int]
    """Members that were removed."""
    is_whole: bool
    """Whether ``there`` has all members."""


class History:
    """What the callers of one set were told. Each member is added by one call, and removed by one call at most."""

    def __init__(self, service: Sets[int], rng: random.Random) -> None:
        self.service = service
        self.rng = rng
        self.readings: list[Reading] = []
        self.wrong: list[str] = []
        self.removals: dict[int, float] = {}
        """By member, when its removal began."""
        self._numbers = itertools.count(1)
        self._removable: list[int] = []

    async def call(self, _caller: int, node: Node) -> None:
        """Add a member, remove one, or read all."""
        there, gone = set[int](), set[int]()
        began, what = trio.current_time(), self.rng.random()
        if what < 0.4:
            there = await self.service.members(node, NAME)
        elif what < 0.8 or not self._removable:
            member = next(self._numbers)
            self._expect_one(await self.service.add(node, NAME, member), f"{member} was added")
            there = {member}
            self._removable.append(member)
        else:
            member = self._removable.pop(self.rng.randrange(len(self._removable)))
            self.removals[member] = began
            self._expect_one(await self.service.remove(node, NAME, member), f"{member} was removed")
            gone = {member}
        self.readings.append(Reading(began, trio.current_time(), there, gone, is_whole=what < 0.4))

    def _expect_one(self, count: int, what: str) -> None:
        if count != 1:
            self.wrong.append(f"{what}, and {count} members changed")

    def disorder(self) -> list[str]:
        """Return what callers were told that contradicts what was known before they asked."""
        wrong, there, gone = list(self.wrong), set[int](), set[int]()
        ended = sorted(self.readings, key=lambda one: one.ended, reverse=True)
        for one in sorted(self.readings, key=lambda one: one.began):
            while ended[-1].ended < one.began:
                known = ended.pop()
                there |= known.there
                gone |= known.gone
            wrong += [f"{member} is back at {one.began}" for member in one.there & gone]
            if one.is_whole:
                one.gone = there - one.there
                lost = {member for member in one.gone - gone if self.removals.get(member, one.ended) >= one.ended}
                wrong += [f"{member} is lost at {one.began}" for member in lost]
        return wrong


async def find_disorder(service: Sets[int]) -> list[str]:
    """Return what is wrong with the history of a set whose owner is killed three times."""
    history = History(service, dice("history", current_seed()))
    await kill_owners(service, NAME, history.call, rng=history.rng)
    assert len(history.readings) > 100
    return history.disorder()


@pytest.mark.costly
def test_members_come_and_go_once(seed: int) -> None:
    assert run_simulation(find_disorder, Sets("sets", int), seed=seed) == []


def test_a_read_that_ignores_whether_the_set_is_kept_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activations, "open_reader", lambda key: key.own)  # a shared read sees the current state
    assert any(run_simulation(find_disorder, Sets("sets", int), seed=seed) for seed in range(200))


class HastySets(Sets[int]):
    """Sets whose writes are answered before they are kept."""

    def on(self, *args: Any, once: bool = False, idempotent: bool = False, **options: Any) -> Any:
        return super().on(*args, idempotent=once or idempotent, **options | {"pure": False})


def test_writes_that_are_answered_before_they_are_kept_are_found() -> None:
    assert any(run_simulation(find_disorder, HastySets("sets", int), seed=seed) for seed in range(200))
