"""What a boundary around the program's code may catch in a task of Trio, and what it has to raise again.

A `trio.Cancelled` usually belongs to a cancelled scope, and has to reach it. But code that keeps the errors of one task
and raises them in another, as trio-websocket does, can raise a *stray* one, for which no scope waits:

    a handler raises a stray Cancelled -> the nursery of all workers cancels its tasks, takes the exception for its
    own, and ends without an error -> the node answers nothing, and gossip still calls it alive

Invariant: in a task that is not cancelled, `trio.Cancelled` is an error like any other.
"""

import math

import trio

from swimring.errors import failure_in

__all__: list[str] = []


def is_task_cancelled() -> bool:
    """Return whether a scope around the current task is cancelled, or the run that had the task is over."""
    return not trio.lowlevel.in_trio_task() or trio.current_effective_deadline() == -math.inf


def failure_in_task(error: BaseException) -> tuple[Exception | None, BaseException | None]:
    """Split what the program's code has raised in the current task, as `swimring.errors.failure_in` does."""
    if isinstance(error, Exception):  # the usual case needs no look at the scopes
        return error, None
    return failure_in(error, trio.Cancelled, is_cancelled=is_task_cancelled())
