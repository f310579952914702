"""Lets any task of asyncio end a block that has a cancel scope of anyio.

A client has blocks with such a scope: a stream with a time limit, or the holding of a lock. The scope lets shields work
in them, and gives calls in them their deadline. anyio lets only the task that has entered a scope leave it, but asyncio
does not keep to that:

    the program's task                        a task that asyncio starts
    enters the block in a generator
    drops the generator with ``break``
    goes on, still inside the scope           closes the generator; anyio refuses to end the scope
    is cancelled, in unrelated code

`take_over` mends that by editing anyio's private tree of scopes. It takes the scope away from the program's task, and
enters it anew in the task that is about to end the block.
"""

# ruff: noqa: SLF001 - anyio has no public way to move a scope, and only this file uses the private one

import asyncio
import math
import sys
from typing import Any, Final

from swimring._internal.fallbacks import note_fallback

_PRIVATE_NAMES: Final = (
    "_active",
    "_child_scopes",
    "_host_task",
    "_parent_scope",
    "_pending_uncancellations",
    "_restart_cancellation_in_parent",
    "_tasks",
)


def take_over(scope: Any) -> None:
    """Make ``scope`` the innermost one of the current task, which is about to leave it.

    If anyio lacks one of the private names, the scope stays where it is, and anyio raises `RuntimeError` at its end.
    """
    states = getattr(sys.modules[type(scope).__module__], "_task_states", {})
    is_innermost = getattr(states.get(asyncio.current_task()), "cancel_scope", None) is scope
    if is_innermost:
        return
    scope.deadline = math.inf  # stops its timer
    if not (states and all(hasattr(scope, name) for name in _PRIVATE_NAMES)):
        note_fallback("anyio", "only the task that has entered a block of a client can leave it")
        return

    # The task that has entered the scope moves out to the parent scope, with the scopes that it has entered since.
    # Other tasks, which belong to a task group inside the block, stay in the scope.
    first = scope._host_task
    parent = scope._parent_scope
    entered_since = {inner for inner in scope._child_scopes if inner._host_task is first}
    scope._child_scopes -= entered_since
    for inner in entered_since:
        inner._parent_scope = parent
    if parent is not None:
        parent._child_scopes.discard(scope)
        parent._child_scopes |= entered_since
    if first in scope._tasks:
        scope._tasks.remove(first)
        states[first].cancel_scope = parent
        if parent is not None and not first.done():
            parent._tasks.add(first)
    # asyncio counts the cancellations of a task. Those that this scope has caused are taken back, or `asyncio.timeout`
    # would mistake them for a cancellation from outside.
    while scope._pending_uncancellations:
        scope._pending_uncancellations -= 1
        first.uncancel()
    scope._restart_cancellation_in_parent()

    scope._parent_scope = None
    scope._active = False
    scope.__enter__()
