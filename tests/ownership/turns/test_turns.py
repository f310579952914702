"""The queue for the turns of a key."""

from __future__ import annotations

import itertools

import trio
import trio.testing

from swimring.ownership.turns.turns import NO_TURN, Turns


def new_turns() -> Turns:
    return Turns(itertools.count(1).__next__)


async def test_turns_are_passed_on_in_the_order_of_arrival() -> None:
    turns, order = new_turns(), list[int]()

    async def call(number: int) -> None:
        turn = await turns.take()
        order.append(number)
        await trio.lowlevel.checkpoint()
        turns.end(turn)

    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(call, number)
            await trio.lowlevel.checkpoint()
    assert order == sorted(order)
    assert turns.is_free


async def test_any_task_may_end_a_turn_and_only_once() -> None:
    turns, later = new_turns(), list[int]()

    async def wait() -> None:
        later.append(await turns.take())

    first = await turns.take()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        turns.end(first)
        turns.end(first)  # the turn is the next task's from the first call on, also before that task runs
        await trio.testing.wait_all_tasks_blocked()
        turns.end(first)
        await trio.testing.wait_all_tasks_blocked()
        assert later == [2]
        turns.end(2)
    assert later == [2, 3]


async def test_a_dismissed_queue_gives_no_turns_and_the_current_one_goes_on() -> None:
    turns, got = new_turns(), list[int]()

    async def wait() -> None:
        got.append(await turns.take())

    first = await turns.take()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        turns.dismiss_queue()
    assert got == [NO_TURN, NO_TURN]
    assert turns.number == first
    turns.end(first)
    assert turns.is_free
