"""Frees what a client has left on an event loop of asyncio that was closed without cancelling its tasks.

    loop = asyncio.new_event_loop()
    loop.run_until_complete(mesh.call(...))
    loop.close()

The tasks of the client can never run again. The garbage collector does not free them either, because anyio's table of
tasks refers to each through its cancel scopes. asyncio does not report that a loop closes, so each new client on
asyncio looks for closed loops. Only the tasks of clients are touched, and never those of the program.
"""

# ruff: noqa: SLF001 - neither asyncio nor anyio has a public way to drop a pending task

import asyncio
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from contextvars import Context
from typing import Any, Final
from weakref import WeakKeyDictionary

_MOST_WAITS: Final = 100
"""How many waits in the clean-up of one task are interrupted. A function of `Mesh.detach` may catch every error."""
_clean_ups: Final[dict[asyncio.AbstractEventLoop, set[Callable[[], bool]]]] = {}
"""For each loop, a function of each client that has tasks on it."""


def register(loop: asyncio.AbstractEventLoop, clean_up: Callable[[], bool]) -> None:
    """Have each `sweep` call ``clean_up`` once ``loop`` is closed, until it returns True."""
    _clean_ups.setdefault(loop, set()).add(clean_up)


def unregister(loop: asyncio.AbstractEventLoop, clean_up: Callable[[], bool]) -> None:
    """Undo `register`."""
    _clean_ups[loop].remove(clean_up)
    if not _clean_ups[loop]:
        del _clean_ups[loop]


def sweep() -> None:
    """Clean up after all closed loops. Several threads may do so at once: only one gets the entry of a loop."""
    for loop in _clean_ups.copy():
        if loop.is_closed():
            unfinished = {clean_up for clean_up in _clean_ups.pop(loop, ()) if not clean_up()}
            if unfinished:
                _clean_ups[loop] = unfinished


def drop_tasks(roots: Collection[asyncio.Task[None]]) -> None:
    """End the coroutines of ``roots`` and of the tasks in their task groups, and let anyio forget them."""
    states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", WeakKeyDictionary[Any, Any]())
    known = [reference() for reference in states.keyrefs()]  # a copy, since other threads change the table
    children = [task for task in filter(None, known) if _root_of(states.get(task)) in roots]
    tasks: set[Any] = {*roots, *children}
    # Their `finally` clauses must not reach the running loop. Without a loop, each fails at its first scope or wait.
    running = asyncio.get_running_loop()
    asyncio._set_running_loop(None)
    try:
        for task in tasks:
            task._log_destroy_pending = False
            Context().run(_unwind, task.get_coro())
            states.pop(task, None)
    finally:
        asyncio._set_running_loop(running)


class _LoopClosed(BaseException):
    """Ends a coroutine."""


def _unwind(coroutine: Any) -> None:
    with suppress(_LoopClosed, asyncio.CancelledError, Exception, BaseExceptionGroup):
        for _ in range(_MOST_WAITS):
            coroutine.throw(_LoopClosed())


def _root_of(state: object) -> object:
    """Return the task that has entered the outermost cancel scope around the task with this state of anyio."""
    scope = getattr(state, "cancel_scope", None)
    while (parent := getattr(scope, "_parent_scope", None)) is not None:
        scope = parent
    return getattr(scope, "_host_task", None)
