"""After a deletion the next call of the key starts anew, and only a checkpoint stores anything."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing

from swimring.errors import LocalProtocolError
from swimring.service import KeyState, OwnedKeys, Service
from swimring.state import to_state_key
from tests.support.state.ownership_nodes import open_nodes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tests.support.state.ownership_nodes import One


KEY = to_state_key("kv", "k")


class Keys:
    """One node, and the values that calls of its key ``k`` found."""

    def __init__(self, node: One, owned: OwnedKeys[Any]) -> None:
        self._node = node
        self._owned = owned
        self.found: list[Any] = []

    async def call(self, handle: Callable[[KeyState[Any]], Awaitable[object]]) -> None:
        async def run(own: KeyState[Any]) -> None:
            self.found.append(own.view)
            await handle(own)

        await self._node.ownership.run(self._owned, "k", run)

    async def read(self) -> Any:
        await self.call(look)
        return self.found[-1]


async def look(_own: KeyState[Any]) -> None:
    await trio.lowlevel.checkpoint()


async def write(own: KeyState[int]) -> None:
    own.state = 5
    await own.checkpoint()


async def delete(own: KeyState[Any]) -> None:
    await own.delete()


async def test_the_next_call_starts_anew_and_so_do_those_that_wait(autojump_clock: trio.testing.MockClock) -> None:
    owned = Service("kv").own_keys(int, replicas=0)

    async def delete_slowly(own: KeyState[int]) -> None:
        await own.delete()
        await trio.sleep(1)
        assert (own.state, own.kept) == (5, False), "this handler keeps what it has"

    async with open_nodes("a") as (a,):
        keys = Keys(a, owned)
        await keys.call(write)
        async with trio.open_nursery() as nursery:
            for handle in (delete_slowly, look, write, look):
                nursery.start_soon(keys.call, handle)
                await trio.testing.wait_all_tasks_blocked()
        assert keys.found[:3] == [0, 5, 0]
        assert await keys.read() == 5


async def test_a_checkpoint_after_the_deletion_stores_the_state_again(autojump_clock: trio.testing.MockClock) -> None:
    async def renew(own: KeyState[int]) -> None:
        await own.delete()
        own.state += 1
        await own.checkpoint()

    async with open_nodes("a") as (a,):
        keys = Keys(a, Service("kv").own_keys(int, replicas=0))
        await keys.call(write)
        await keys.call(renew)
        assert await keys.read() == 6


async def test_only_a_later_call_gives_a_deleted_key_a_state_without_a_checkpoint(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def change(own: KeyState[int]) -> None:
        await trio.lowlevel.checkpoint()
        own.state += 1

    async def delete_and_change(own: KeyState[int]) -> None:
        await own.delete()
        own.state += 1

    async with open_nodes("a") as (a,):
        keys = Keys(a, Service("kv").own_keys(int, idle=5, replicas=0))
        await keys.call(write)
        await trio.sleep(6)
        with pytest.raises(LocalProtocolError, match="remove the assignment"):
            await keys.call(delete_and_change)
        await trio.sleep(6)
        copy = a.ownership.store.get(KEY)
        assert copy is not None
        assert copy.is_deleted
        assert await keys.read() == 0
        await keys.call(change)
        await trio.sleep(6)
        assert await keys.read() == 1


async def test_a_slow_function_makes_the_new_state_once_for_all_that_wait(
    autojump_clock: trio.testing.MockClock,
) -> None:
    made: list[Any] = []

    async def load(key: str | bytes) -> int:
        await trio.sleep(1)
        made.append(key)
        return len(made)

    async with open_nodes("a") as (a,):
        keys = Keys(a, Service("kv").own_keys(int, initial=load, replicas=0))
        await keys.call(delete)
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(keys.call, look)
    assert made == ["k", "k"]
    assert keys.found == [1, *[2] * 10]


@pytest.mark.parametrize("one_at_a_time", [True, False])
async def test_the_next_call_does_not_wait_for_a_handler_that_follows_the_key(
    autojump_clock: trio.testing.MockClock, *, one_at_a_time: bool
) -> None:
    seen: list[int | None] = []

    async def write_in_turn(own: KeyState[int]) -> None:
        async with own.turn():
            await write(own)

    async def follow(own: KeyState[int]) -> None:
        changes = own.changes()
        while True:
            seen.append(await anext(changes))

    async with open_nodes("a") as (a,):
        keys = Keys(a, Service("kv").own_keys(int, one_at_a_time=one_at_a_time, replicas=0))
        await keys.call(write_in_turn)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keys.call, follow)
            for handle in (delete, look, write_in_turn):
                await trio.testing.wait_all_tasks_blocked()
                await keys.call(handle)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    assert seen == [5, None, 5]
    assert keys.found == [0, 5, 5, 0, 0]
