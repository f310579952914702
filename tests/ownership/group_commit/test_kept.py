"""A handler can tell whether a crash would leave the state that it sees."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio
import trio.testing

from swimring.service import KeyState, Service
from tests.support.state.ownership_nodes import JOURNEY, open_nodes

if TYPE_CHECKING:
    from tests.support.state.ownership_nodes import One


def key_of(node: One) -> str:
    """A key that ``node`` owns, so that the others are its replicas."""
    keys = (f"k{number}" for number in range(100))
    return next(key for key in keys if (owner := node.rings.owner("kv", key.encode())) and owner.name == node.name)


async def test_a_state_is_kept_from_its_checkpoint_to_its_next_change(autojump_clock: trio.testing.MockClock) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=1), list[bool]()

    async def change(own: KeyState[int]) -> None:
        seen.append(own.kept)
        own.state += 1
        seen.append(own.kept)
        await own.checkpoint()
        seen.append(own.kept)

    async with open_nodes("a", "b") as (a, _b):
        await a.ownership.run(owned, key_of(a), change)
        await a.ownership.run(owned, key_of(a), change)
    assert seen == [True, False, True] * 2


async def test_a_state_is_not_kept_after_a_cancelled_checkpoint(autojump_clock: trio.testing.MockClock) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=1), list[bool]()

    async def give_up(own: KeyState[int]) -> None:
        own.state += 1
        with trio.move_on_after(JOURNEY / 2):
            await own.checkpoint()
        seen.append(own.kept)
        own.state -= 1  # a replica may have the other value all the same
        seen.append(own.kept)
        await own.checkpoint()
        seen.append(own.kept)

    async with open_nodes("a", "b") as (a, _b):
        await a.ownership.run(owned, key_of(a), give_up)
    assert seen == [False, False, True]


async def test_a_state_is_not_kept_while_a_later_checkpoint_is_under_way(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=1), list[bool]()

    async def keep_twice(own: KeyState[int]) -> None:
        async def keep(value: int) -> None:
            own.state = value
            await own.checkpoint()
            seen.append(own.kept)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep, 1)
            await trio.sleep(JOURNEY / 2)
            nursery.start_soon(keep, 2)

    async with open_nodes("a", "b") as (a, _b):
        await a.ownership.run(owned, key_of(a), keep_twice)
    assert seen == [False, True]


async def test_a_deletion_that_is_given_up_leaves_a_read_nothing_to_keep_if_there_was_no_state(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=1), list[bool]()

    async def give_up(own: KeyState[int]) -> None:
        with trio.move_on_after(JOURNEY / 2):
            await own.delete()
        seen.append(own.kept)

    async def create(own: KeyState[int]) -> None:
        own.state = 1
        await own.checkpoint()

    async with open_nodes("a", "b") as (a, _b):
        key = key_of(a)
        await a.ownership.run(owned, key, give_up)
        await a.ownership.run(owned, key, create)
        await a.ownership.run(owned, key, give_up)
    assert seen == [True, False]
