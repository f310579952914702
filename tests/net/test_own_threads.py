"""Work in a thread of swimring itself, such as a statement of SQLite."""

import threading
from contextvars import ContextVar

import pytest
import trio

from swimring.net.threads import run_in_thread


async def test_the_work_has_the_context_of_its_caller_who_gets_its_result_or_error():
    limiter = trio.CapacityLimiter(1)
    user = ContextVar("user")
    user.set("ada")
    assert await run_in_thread(user.get, limiter) == "ada"
    with pytest.raises(ZeroDivisionError):
        await run_in_thread(lambda: 1 / 0, limiter)
    assert limiter.borrowed_tokens == 0


async def test_an_abandoned_thread_keeps_its_place_and_its_result_reaches_no_later_wait():
    limiter = trio.CapacityLimiter(1)
    token = trio.lowlevel.current_trio_token()
    may_end = threading.Event()

    def outlast_caller():
        token.run_sync_soon(scope.cancel)
        may_end.wait()
        return "abandoned"

    with trio.CancelScope() as scope:
        await run_in_thread(outlast_caller, limiter)
    places_taken = limiter.borrowed_tokens
    may_end.set()
    assert (scope.cancelled_caught, places_taken) == (True, 1)
    assert await run_in_thread(lambda: "next", limiter) == "next"


async def test_a_cancelled_caller_starts_no_work():
    limiter = trio.CapacityLimiter(1)
    with trio.CancelScope(deadline=0) as scope:
        await run_in_thread(int, limiter)
    assert (scope.cancelled_caught, limiter.borrowed_tokens) == (True, 0)
