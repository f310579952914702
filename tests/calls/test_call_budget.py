"""Each attempt takes a token, each answer returns some, and one attempt needs none."""

from __future__ import annotations

import trio
import trio.testing

from swimring.calls.balancing.attempt_control import EARNED, CallBudget
from swimring.rpc import TRIO


def spent():
    """Return a budget whose ten attempts are in flight."""
    budget = CallBudget(TRIO, "load")
    budget.refused(time=1, now=trio.current_time())
    assert sum(budget.take_nowait(now=trio.current_time()) for _ in range(20)) == 10
    return budget


async def wait_for(nursery, budget, sent, name, *, is_repeated=False):
    scope = trio.CancelScope()

    async def take():
        with scope:
            await budget.take(is_repeated=is_repeated)
            sent.append(name)

    nursery.start_soon(take)
    await trio.testing.wait_all_tasks_blocked()
    return scope


async def test_the_newest_call_gets_the_next_token_and_repeated_calls_come_last(nursery, autojump_clock):
    budget, sent = spent(), []
    for name in ("old", "new", "repeated"):
        await wait_for(nursery, budget, sent, name, is_repeated=name == "repeated")
    for _ in range(3):
        budget.end_attempt(1)
        await trio.testing.wait_all_tasks_blocked()
    assert sent == ["new", "old", "repeated"]


async def test_one_attempt_needs_no_token_50_ms_after_the_last_refusal(autojump_clock):
    budget = spent()
    for _ in range(10):
        budget.end_attempt(0)
    assert not budget.take_nowait(now=0.01)
    await budget.take(is_repeated=False)
    assert trio.current_time() == 0.05
    assert not budget.take_nowait(now=1)


async def test_a_call_that_is_cancelled_with_a_token_passes_it_on(nursery, autojump_clock):
    budget, sent = spent(), []
    await wait_for(nursery, budget, sent, "old")
    scope = await wait_for(nursery, budget, sent, "new")
    scope.cancel()
    budget.end_attempt(EARNED)
    await trio.testing.wait_all_tasks_blocked()
    assert sent == ["old"]


async def test_calls_do_not_wait_beyond_the_end_of_the_budget(autojump_clock):
    budget = spent()
    await budget.take(is_repeated=False)
    assert trio.current_time() == 10
