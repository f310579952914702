"""A task that runs beside a block of the application, such as the renewal of a lock.

The task needs a nursery around the block, and a nursery changes how its body ends:

    the body                               a plain nursery raises
    raises, or its generator is closed     a group
    is cancelled                           a group, which ``except trio.Cancelled`` misses
    finishes after its deadline            the task's cancellation, so that finished work counts as timed out

Invariant: the block ends as its body does, unless the task has cancelled the body or has raised.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from .event_loop import EventLoop

type TaskBeside = Callable[[Callable[[], object]], Awaitable[None]]
"""It gets a function that cancels the body. The block then ends without an error."""


@asynccontextmanager
async def run_beside(event_loop: EventLoop, task: TaskBeside, *, shield: bool = False) -> AsyncGenerator[None]:
    """Run ``task`` while the block runs, and cancel it afterwards.

    With ``shield``, only the end of the block cancels the task. A cancelled body can run on for long, in a thread or
    under a shield of its own, and still needs its lock.

    Nothing is awaited before the body, because a lock has just checked its lease.
    """
    working = event_loop.scope(shield=shield)
    watching = event_loop.scope(shield=True)
    wait_abandoned = event_loop.wait_parent_ended

    async def work() -> None:
        with working:
            await task(nursery.cancel_scope.cancel)

    async def stop_work_after(wait: Callable[[], Awaitable[None]]) -> None:
        with watching:
            await wait()
            working.cancel()

    errors: list[BaseException] = []
    try:
        async with event_loop.nursery() as nursery:
            try:
                nursery.start_soon(work)
                if shield and wait_abandoned is not None:  # on Trio, the block of a dropped generator does not end
                    nursery.start_soon(stop_work_after, wait_abandoned)
                yield
            except BaseException as error:
                if _has_cancellation(error, event_loop.cancelled()):
                    raise  # only the nursery can tell whether the cancellation is its own
                errors.append(error)
            finally:
                # Cancel the task. The shield makes sure that the task's own scope catches this cancellation. If the
                # nursery's scope caught it, anyio would count it for the body's task, and could then swallow a
                # `Task.cancel` of asyncio.
                working.shield = True
                working.cancel()
                watching.cancel()
                # On asyncio, another task than the one that has entered the block may be closing it.
                event_loop.take_over(nursery.cancel_scope)
            # The body was not cancelled. The shield keeps a cancellation from outside, such as a deadline that has just
            # passed, from turning that finished work into a time-out while the nursery waits for the task.
            nursery.cancel_scope.shield = True
    except BaseExceptionGroup as group:
        # A Ctrl-C may have hit the task. It goes before a cancellation, which the next checkpoint raises again.
        errors += [error for error in group.exceptions if not isinstance(error, event_loop.cancelled())]
        errors = errors or [group.exceptions[0]]
    if len(errors) > 1:
        raise BaseExceptionGroup("a block and the task beside it have failed", errors)
    if errors:
        raise errors.pop()  # a list that kept the error would form a cycle with its traceback


def _has_cancellation(error: BaseException, cancelled: type[BaseException]) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(cancelled) is not None
    return isinstance(error, cancelled)


async def wait_parent_ended(trio: Any) -> None:
    """Wait until the parent of the current task has ended. The module is an argument, since this package is pure."""
    parent = trio.lowlevel.current_task().parent_nursery.parent_task
    # Trio cannot wait for the end of a task directly. But it breaks a parking lot when the task that is registered as
    # its "breaker" ends, and `park` then raises `BrokenResourceError`.
    lot = trio.lowlevel.ParkingLot()
    with suppress(trio.BrokenResourceError):
        trio.lowlevel.add_parking_lot_breaker(parent, lot)  # raises if the parent has ended
        try:
            await lot.park()
        finally:
            if not lot.broken_by:
                trio.lowlevel.remove_parking_lot_breaker(parent, lot)
