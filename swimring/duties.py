"""*Duties*: tasks that have to run for as long as their owner does.

Invariant: a duty that ends unasked raises, whether it has failed, has returned, or its nursery was cancelled.

A plain nursery can end in silence. If its scope is cancelled, or a child raises a `trio.Cancelled` that belongs to no
scope, it cancels all its tasks, and its block ends as if the work were done. A node would run on without its prober.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import NoReturn

import trio


@asynccontextmanager
async def open_duties() -> AsyncIterator[trio.Nursery]:
    """Open a nursery whose tasks end with the block. A cancellation from outside passes through it as usual.

    Raises:
        RuntimeError: the nursery itself was cancelled before the block had ended.
    """
    async with trio.open_nursery() as nursery:
        yield nursery
        nursery.cancel_scope.cancel()
        return
    raise cancelled_unasked()


async def run_duty(function: Callable[..., Awaitable[object]], *args: object) -> NoReturn:
    """Run a function that only a cancellation may end.

    Raises:
        RuntimeError: it has returned.
    """
    await function(*args)
    raise RuntimeError(f"the task {trio.lowlevel.current_task().name!r} has ended, although it was not cancelled")


def cancelled_unasked() -> RuntimeError:
    """Return the error for the current task, whose nursery has caught a cancellation that it did not ask for."""
    return RuntimeError(
        f"a nursery of the task {trio.lowlevel.current_task().name!r} was cancelled, but the task was not"
    )
