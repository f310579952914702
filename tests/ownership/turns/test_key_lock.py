"""The queue for the turns of a key."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import trio
import trio.testing

from swimring.ownership.turns.key_lock import NO_TURN, KeyLock


def new_lock():
    table = SimpleNamespace(next_turn=itertools.count(1).__next__, turn_check=None)
    return KeyLock(SimpleNamespace(table=table, lock=None))


async def test_turns_are_passed_on_in_the_order_of_arrival() -> None:
    lock, order = new_lock(), list[int]()

    async def call(number: int) -> None:
        turn = await lock._queue_up("")
        order.append(number)
        await trio.lowlevel.checkpoint()
        lock.end(turn)

    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(call, number)
            await trio.lowlevel.checkpoint()
    assert order == sorted(order)
    assert lock.is_free


async def test_any_task_may_end_a_turn_and_only_once() -> None:
    lock, later = new_lock(), list[int]()

    async def wait() -> None:
        later.append(await lock._queue_up(""))

    first = await lock._queue_up("")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        lock.end(first)
        lock.end(first)  # the turn is the next task's from the first call on, also before that task runs
        await trio.testing.wait_all_tasks_blocked()
        lock.end(first)
        await trio.testing.wait_all_tasks_blocked()
        assert later == [2]
        lock.end(2)
    assert later == [2, 3]


async def test_a_dismissed_queue_gives_no_turns_and_the_current_one_goes_on() -> None:
    lock, got = new_lock(), list[int]()

    async def wait() -> None:
        got.append(await lock._queue_up(""))

    first = await lock._queue_up("")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        lock.dismiss_queue()
    assert got == [NO_TURN, NO_TURN]
    assert lock.number == first
    lock.end(first)
    assert lock.is_free
