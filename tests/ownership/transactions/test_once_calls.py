"""A repeated call gets its first answer, whatever became of the checkpoint that keeps it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio
import trio.testing

from swimring.errors import ConfigError, OwnershipLost
from swimring.identity import CallId
from swimring.service import KeyState, Service
from tests.support.state.ownership_nodes import JOURNEY, open_nodes

if TYPE_CHECKING:
    from swimring.service import OwnedKeys
    from tests.support.state.ownership_nodes import One


def key_of(node: One) -> str:
    """A key that ``node`` owns, so that the others are its replicas."""
    keys = (f"k{number}" for number in range(100))
    return next(key for key in keys if (owner := node.rings.owner("kv", key.encode())) and owner.name == node.name)


class Caller:
    """Calls one key of one node, each call with an id of its own or with an earlier one."""

    def __init__(self, node: One, owned: OwnedKeys[int]) -> None:
        self._node = node
        self._owned = owned
        self._key = key_of(node)
        self.ran = 0

    async def add(self, number: int, *, delete: bool = False) -> int:
        async def handler(own: KeyState[int]) -> int:
            self.ran += 1
            own.state += 1
            if delete:
                await own.delete()
            return own.state

        call_id = CallId(caller=b"a caller", number=number)
        answer = await self._node.ownership.run(self._owned, self._key, handler, access="once", call_id=call_id)
        assert isinstance(answer, int)
        return answer


async def test_a_call_that_was_given_up_during_its_checkpoint_counts_once(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, _b):
        caller = Caller(a, Service("kv").own_keys(int, replicas=1))
        assert await caller.add(1) == 1
        with trio.move_on_after(JOURNEY / 2) as scope:
            await caller.add(2)
        assert scope.cancelled_caught
        assert [await caller.add(number) for number in (2, 1, 3, 2)] == [2, 1, 3, 2]
        assert caller.ran == 3


async def test_a_repeated_call_does_not_bring_back_what_it_has_deleted(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b") as (a, _b):
        caller = Caller(a, Service("kv").own_keys(int, replicas=1))
        assert await caller.add(1) == 1
        with trio.move_on_after(JOURNEY / 2):
            await caller.add(2, delete=True)
        assert await caller.add(2, delete=True) == 2
        copy = a.ownership.store.get(("kv", key_of(a).encode()))
        assert copy is not None
        assert copy.is_deleted
        assert await caller.add(3) == 1
        assert caller.ran == 3


async def test_the_next_owner_repeats_the_answer_of_the_last_one(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b") as (a, b):
        owned = Service("kv").own_keys(int, replicas=1)
        first, second = Caller(a, owned), Caller(b, owned)
        second._key = first._key
        assert await first.add(1) == 1
        for node in (a, b):
            node.believe(a=0, b=1)
        assert await second.add(1) == 1
        assert second.ran == 0
        assert await second.add(2) == 2


async def test_a_handler_that_outlives_its_key_leaves_no_change(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b") as (a, b):
        owned = Service("kv").own_keys(int, replicas=1, budget=0.5)
        caller, outcomes = Caller(a, owned), list[str]()

        async def slow(own: KeyState[int]) -> None:
            own.state += 1
            await trio.sleep(5)

        async def call() -> None:
            try:
                await a.ownership.run(owned, caller._key, slow, access="once", call_id=None)
            except OwnershipLost:
                outcomes.append("lost")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await trio.sleep(0.1)
            for node in (a, b):
                node.believe(a=0, b=1)
        assert outcomes == ["lost"]
        second = Caller(b, owned)
        second._key = caller._key
        assert await second.add(1) == 1


async def test_each_call_has_an_id_that_only_its_repetitions_share(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a") as (a,):
        owned, call_ids = Service("kv").own_keys(int, replicas=0), list[str]()

        async def pay(own: KeyState[int]) -> None:
            call_ids.append(own.call_id)

        for call_id in (CallId(caller=b"a caller", number=1), CallId(caller=b"a caller", number=2), None, None):
            await a.ownership.run(owned, "k", pay, access="once", call_id=call_id)
        async with trio.open_nursery() as nursery:
            for number in range(10):  # opened in the same moment, so that they have the same fence
                nursery.start_soon(
                    lambda key=f"k{number}": a.ownership.run(owned, key, pay, access="once", call_id=None)
                )
        assert len(set(call_ids)) == 14
        assert "" not in call_ids
        with pytest.raises(ConfigError, match="once=True"):
            await a.ownership.run(owned, "k", pay)
