"""Handlers that follow the kept states of their key, and turns that they give back and take again."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing

from swimring.errors import InvalidRequest, OwnershipLost
from swimring.ownership.working_state.memento import is_immutable
from swimring.rpc import held_turns
from swimring.service import KeyState, OwnedKeys, Service
from tests.support.state.ownership_nodes import One, open_nodes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


@dataclass(frozen=True)
class Point:
    x: int = 0


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


async def run(
    node: One, owned: OwnedKeys[Any], handle: Callable[[KeyState[Any]], Awaitable[Any]], **options: Any
) -> Any:
    return await node.ownership.run(owned, "k", handle, **options)


async def write(own: KeyState[Any], state: object) -> None:
    own.state = state
    await own.checkpoint()


async def follow(own: KeyState[Any], seen: list[Any], *, pause: float = 0.0) -> None:
    async for state in own.changes():
        seen.append(state)
        await trio.sleep(pause)


async def test_a_reader_begins_with_the_newest_kept_state_and_gets_each_later_one(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=0), list[int | None]()
    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        await run(a, owned, partial(write, state=1))
        nursery.start_soon(run, a, owned, lambda own: follow(own, seen))
        for state in (2, 3):
            await trio.sleep(1)
            await run(a, owned, partial(write, state=state))
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert seen == [1, 2, 3]


async def test_a_checkpoint_without_a_change_is_no_change(autojump_clock: trio.testing.MockClock) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=0), list[int | None]()
    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        nursery.start_soon(run, a, owned, lambda own: follow(own, seen))
        for state in (1, 1, 2, 2, 1):
            await trio.sleep(1)
            await run(a, owned, partial(write, state=state))
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert seen == [None, 1, 2, 1]


async def test_a_deletion_is_a_change_if_there_was_a_state(autojump_clock: trio.testing.MockClock) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=0), list[int | None]()
    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        nursery.start_soon(run, a, owned, lambda own: follow(own, seen))
        for change in (KeyState.delete, partial(write, state=1), KeyState.delete, KeyState.delete):
            await trio.sleep(1)
            await run(a, owned, change)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert seen == [None, 1, None]


async def test_a_key_without_a_kept_state_begins_with_none(autojump_clock: trio.testing.MockClock) -> None:
    owned, seen = Service("kv").own_keys(int, initial=lambda: 7, replicas=0, sync=False), list[int | None]()

    async def change_without_checkpoint(own: KeyState[int]) -> None:
        own.state += 1
        await trio.lowlevel.checkpoint()

    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        nursery.start_soon(run, a, owned, lambda own: follow(own, seen))
        await trio.sleep(1)
        await run(a, owned, change_without_checkpoint)
        await trio.sleep(1)
        assert seen == [None]
        await run(a, owned, partial(write, state=5))
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert seen == [None, 5]


async def test_a_slow_reader_skips_to_the_newest_state_and_delays_no_call(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned, seen = Service("kv").own_keys(int, replicas=0), list[int | None]()
    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        nursery.start_soon(run, a, owned, lambda own: follow(own, seen, pause=10))
        await trio.sleep(1)
        began = trio.current_time()
        for state in range(100):
            await run(a, owned, partial(write, state=state))
        assert trio.current_time() == began
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert seen == [None, 99]


async def test_a_state_that_a_reader_changes_is_not_that_of_others(autojump_clock: trio.testing.MockClock) -> None:
    carts, seen = Service("kv").own_keys(Cart, replicas=0), list[Any]()

    async def spoil(own: KeyState[Cart]) -> None:
        async for cart in own.changes():
            assert cart is not None
            cart.items.append("spoilt")

    async def look(own: KeyState[Cart]) -> None:
        seen.append(own.state)

    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        await run(a, carts, partial(write, state=Cart(["tea"])))
        nursery.start_soon(run, a, carts, spoil)
        await trio.sleep(1)
        nursery.start_soon(run, a, carts, lambda own: follow(own, seen))
        await trio.sleep(1)
        await run(a, carts, look)
        nursery.cancel_scope.cancel()
    assert seen == [Cart(["tea"]), Cart(["tea"])]


async def test_an_immutable_state_is_decoded_once_for_all_readers(autojump_clock: trio.testing.MockClock) -> None:
    points, seen = Service("kv").own_keys(Point, replicas=0), list[Any]()
    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(run, a, points, lambda own: follow(own, seen))
        await trio.sleep(1)
        seen.clear()
        await run(a, points, partial(write, state=Point(5)))
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert seen == [Point(5)] * 10
    assert len({id(state) for state in seen}) == 1


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (None, True),
        ("text", True),
        ((1, frozenset({b"x"})), True),
        ((1, [2]), False),
        (Point(1), True),
        (Cart(), False),
        ({"x": 1}, False),
        (object(), False),
    ],
)
def test_a_value_is_immutable_if_all_its_parts_are(value: object, expected: bool) -> None:
    assert is_immutable(value) is expected


async def test_readers_end_as_soon_as_their_key_moves(autojump_clock: trio.testing.MockClock) -> None:
    owned, ended = Service("kv").own_keys(int, budget=30, replicas=0), list[float]()
    async with open_nodes("a", "b") as nodes, trio.open_nursery() as nursery:
        a, _ = nodes

        async def read() -> None:
            with pytest.raises(OwnershipLost):
                await run(a, owned, lambda own: follow(own, []))
            ended.append(trio.current_time())

        for node in nodes:
            node.believe(a=1, b=0)
        nursery.start_soon(read)
        await trio.sleep(1)
        moved = trio.current_time()
        for node in nodes:
            node.believe(a=0, b=1)
    assert ended[0] - moved < 1


async def test_a_turn_that_is_taken_again_excludes_other_calls(autojump_clock: trio.testing.MockClock) -> None:
    owned, running = Service("kv").own_keys(int, replicas=0), list[str]()

    async def add(own: KeyState[int]) -> None:
        before = own.state
        await trio.sleep(1)
        own.state = before + 1

    async def add_while_reading(own: KeyState[int]) -> None:
        own.changes()
        for _ in range(5):
            async with own.turn():
                await add(own)

    async def read(own: KeyState[int]) -> None:
        running.append(str(own.state))

    async with open_nodes("a") as (a,):
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(run, a, owned, add_while_reading)
                nursery.start_soon(run, a, owned, add)
        await run(a, owned, read)
    assert running == ["18"]


async def test_a_handler_has_its_turn_until_it_reads_changes(autojump_clock: trio.testing.MockClock) -> None:
    owned, order = Service("kv").own_keys(int, replicas=0), list[str]()

    async def handler(own: KeyState[int]) -> None:
        async with own.turn(), own.turn():
            own.changes()
            await trio.sleep(1)
            order.append("blocks end")
        await trio.sleep(1)
        order.append("handler ends")

    async def other(_own: KeyState[int]) -> None:
        order.append("other call")

    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        nursery.start_soon(run, a, owned, handler)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(run, a, owned, other)
    assert order == ["blocks end", "other call", "handler ends"]


async def test_a_call_from_a_block_with_the_turn_to_its_own_key_is_refused(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned = Service("kv").own_keys(int, replicas=0)

    async with open_nodes("a") as (a,):

        async def handler(own: KeyState[int]) -> None:
            own.changes()
            await run(a, owned, partial(write, state=1), turns=held_turns())
            async with own.turn():
                with pytest.raises(InvalidRequest, match="calls its own key"):
                    await run(a, owned, partial(write, state=2), turns=held_turns())

        await run(a, owned, handler)


async def test_blocks_exclude_each_other_where_calls_take_no_turns(autojump_clock: trio.testing.MockClock) -> None:
    owned, inside = Service("kv").own_keys(int, one_at_a_time=False, replicas=0), [0, 0]

    async def handler(own: KeyState[int]) -> None:
        async with own.turn():
            inside[0] += 1
            inside[1] = max(inside)
            await trio.sleep(1)
            inside[0] -= 1

    async with open_nodes("a") as (a,), trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(run, a, owned, handler)
    assert inside == [0, 1]


async def test_a_unit_test_of_a_reader_gets_the_state_and_an_end() -> None:
    own = Service("kv").own_keys(int, replicas=0).opened(5)
    async with own.turn():
        assert [state async for state in own.changes()] == [5]
