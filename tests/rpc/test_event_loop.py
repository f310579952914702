"""Short cuts through Trio have the results of its public functions."""

# ruff: noqa: ASYNC100 - nothing has to wait in a scope whose deadline is read
from __future__ import annotations

import math

import pytest
import trio

from swimring.rpc.workers.event_loop import SHORT_CUTS, TRIO


@pytest.fixture(autouse=True)
def short_cuts() -> None:
    async def take() -> None:
        SHORT_CUTS.take_if_sound()

    trio.run(take)


class Call:
    """All that a parked task needs of a call."""

    waiter: object = None


def assert_same_deadline(expected: float) -> None:
    assert TRIO.deadline() == trio.current_effective_deadline() == expected


async def test_the_earliest_deadline_up_to_a_shield_counts() -> None:
    now = trio.current_time()
    assert_same_deadline(math.inf)
    with trio.CancelScope(deadline=now + 50):
        assert_same_deadline(now + 50)
        with trio.CancelScope(deadline=now + 70) as inner:
            assert_same_deadline(now + 50)
            inner.deadline = now + 30
            assert_same_deadline(now + 30)
            async with trio.open_nursery():
                assert_same_deadline(now + 30)
            with trio.CancelScope(deadline=now + 90, shield=True) as shield:
                assert_same_deadline(now + 90)
                shield.shield = False
                assert_same_deadline(now + 30)
                shield.shield = True
                inner.cancel()
                assert_same_deadline(now + 90)
            assert_same_deadline(-math.inf)


async def test_a_parked_task_returns_when_it_is_woken_and_raises_when_it_is_cancelled() -> None:
    ended = []

    async def wait(call: Call, scope: trio.CancelScope) -> None:
        with scope:
            await TRIO.park(call)
        ended.append("cancelled" if scope.cancelled_caught else "woken")

    calls, scopes = [Call() for _ in range(4)], [trio.CancelScope() for _ in range(4)]
    async with trio.open_nursery() as nursery:
        for call, scope in zip(calls, scopes, strict=True):
            nursery.start_soon(wait, call, scope)
        await trio.testing.wait_all_tasks_blocked()
        scopes[1].cancel()
        TRIO.wake(calls[2])
        assert [call.waiter is None for call in calls] == [False, True, True, False]
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(ended) == ["cancelled", "woken"]
        TRIO.wake(calls[0])
        scopes[3].cancel()
    assert sorted(ended) == ["cancelled", "cancelled", "woken", "woken"]


@pytest.mark.slow
@pytest.mark.parametrize("before", [True, False])
async def test_a_scope_that_was_cancelled_before_the_wait_ends_it(*, before: bool) -> None:
    with trio.CancelScope() as scope:
        if before:
            scope.cancel()
        else:
            scope.deadline = trio.current_time() + 1
        await TRIO.park(Call())
    assert scope.cancelled_caught
