"""The threads of swimring itself: their limiters, and how work gets into one.

Trio's default limiter belongs to the program, whose handlers may fill it for minutes. Meanwhile the node must still
reach its database and read its files. So each purpose has a limiter of its own, and none waits for another.
"""

from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Final, Literal

import trio
from outcome import Outcome
from trio.lowlevel import start_thread_soon  # a simulation replaces this name

THREADS: Final = 40
"""The threads of one purpose. Further work waits. A thread whose caller has left counts until it ends."""

_Purpose = Literal["files", "keyring", "storage connections", "storage clean-up"]
_limiters: Final = trio.lowlevel.RunVar[dict[tuple[object, _Purpose], trio.CapacityLimiter]]("swimring_own_threads")


def threads_for(purpose: _Purpose) -> trio.CapacityLimiter:
    """Return the limiter that this process has for ``purpose``."""
    limiters = _limiters.get({})
    _limiters.set(limiters)
    # The processes of a simulation share a run, and a killed one returns no token. Each has its own default limiter.
    process = trio.to_thread.current_default_thread_limiter()
    if (process, purpose) not in limiters:
        limiters[process, purpose] = trio.CapacityLimiter(THREADS)
    return limiters[process, purpose]


async def start_in_thread[T](
    work: Callable[[], T], limiter: trio.CapacityLimiter, on_end: Callable[[Outcome[T]], None]
) -> None:
    """Start ``work`` in a thread, and call ``on_end`` in the event loop afterwards. It yields only for ``limiter``."""
    await trio.lowlevel.checkpoint_if_cancelled()
    token = trio.lowlevel.current_trio_token()
    borrower = object()  # not the task, which may come again while its last thread still runs

    def finish(result: Outcome[T]) -> None:
        limiter.release_on_behalf_of(borrower)
        on_end(result)

    def deliver(result: Outcome[T]) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(finish, result)

    if limiter.available_tokens:
        limiter.acquire_on_behalf_of_nowait(borrower)
    else:
        await limiter.acquire_on_behalf_of(borrower)
    try:
        start_thread_soon(partial(copy_context().run, work), deliver)
    except BaseException:  # the system allows no more threads, or a simulation refuses this one
        limiter.release_on_behalf_of(borrower)
        raise


@trio.lowlevel.enable_ki_protection
async def run_in_thread[T](work: Callable[[], T], limiter: trio.CapacityLimiter) -> T:
    """Do as `trio.to_thread.run_sync` with ``abandon_on_cancel=True``, for ``work`` that needs no `trio.from_thread`.

    That function yields even for a free limiter, and renames its thread twice, which each write to SQLite would pay.
    """
    waiter: trio.lowlevel.Task | None = trio.lowlevel.current_task()

    def wake(result: Outcome[T]) -> None:
        if waiter is not None:
            trio.lowlevel.reschedule(waiter, result)

    def abandon(_raise_cancel: object) -> trio.lowlevel.Abort:
        nonlocal waiter
        waiter = None
        return trio.lowlevel.Abort.SUCCEEDED

    await start_in_thread(work, limiter, wake)
    value: T = await trio.lowlevel.wait_task_rescheduled(abandon)
    return value
