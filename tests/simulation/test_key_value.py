"""Histories of a key/value store are linearisable while owners are killed and calls are given up half way."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.ownership import activations
from swimring.recipes import Conflict, KeyValue
from swimring.testing import current_seed, dice, run_simulation
from tests.support.owner_kills import kill_owners

if TYPE_CHECKING:
    import random

    from swimring import Node

KEY = "k"


@dataclass
class Operation:
    """A read or a write that may have taken effect between two moments, and what it was told."""

    began: float
    ended: float
    value: int
    version: int
    writes: bool


def disorder(operations: list[Operation]) -> list[str]:
    """Return what is wrong with a history of one key, in which each write has a value of its own.

    Each write makes one version. So the history is linearisable if versions and values belong together, and versions
    never fall in real time.
    """
    wrong, values, versions = [], dict[int, int](), dict[int, int]()
    for one in operations:
        if values.setdefault(one.version, one.value) != one.value:
            wrong.append(f"version {one.version} is {values[one.version]} and {one.value}")
        if versions.setdefault(one.value, one.version) != one.version:
            wrong.append(f"{one.value} was written twice, as {versions[one.value]} and {one.version}")
    floor, ended = 0, sorted(operations, key=lambda one: one.ended, reverse=True)
    for one in sorted(operations, key=lambda one: one.began):
        while ended[-1].ended < one.began:
            floor = max(floor, ended.pop().version)
        if one.version < floor or (one.writes and one.version == floor):
            wrong.append(f"{one} came after version {floor}")
    return wrong


class History:
    """What the callers of one key were told."""

    def __init__(self, store: KeyValue[int], rng: random.Random) -> None:
        self.store = store
        self.rng = rng
        self.operations: list[Operation] = []
        self.refused: set[int] = set()
        """The values of writes that met another version."""
        self._versions: dict[int, int] = {}
        """By caller, the version that it has seen last."""
        self._values = itertools.count(1)

    async def call(self, caller: int, node: Node) -> None:
        """Read or write; half of the writes expect the version that the caller has seen last."""
        began, value, writes = trio.current_time(), next(self._values), self.rng.random() < 0.6
        expect = self._versions.get(caller, 0) if self.rng.random() < 0.5 else None
        try:
            if writes:
                version = await self.store.put(node, KEY, value, expect=expect)
            elif (entry := await self.store.entry(node, KEY)) is None:
                return
            else:
                value, version = entry.value, entry.version
        except Conflict as conflict:
            version = conflict.version
            self.refused.add(value)
        else:
            self.operations.append(Operation(began, trio.current_time(), value, version, writes))
        self._versions[caller] = version


async def find_disorder() -> list[str]:
    """Return what is wrong with the history of a key whose owner is killed three times."""
    store = KeyValue("kv", int, replicas=1)
    history = History(store, dice("history", current_seed()))
    await kill_owners(store, KEY, history.call, rng=history.rng)
    assert len(history.operations) > 100
    there = history.refused.intersection(one.value for one in history.operations)
    return [*disorder(history.operations), *(f"{value} was refused, and is there" for value in there)]


@pytest.mark.costly
def test_a_history_is_linearisable(seed: int) -> None:
    assert run_simulation(find_disorder, seed=seed) == []


def test_a_read_that_ignores_whether_a_value_is_kept_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activations, "open_reader", lambda key: key.own)  # a shared read sees the current state
    assert any(run_simulation(find_disorder, seed=seed) for seed in range(200))
