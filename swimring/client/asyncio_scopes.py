"""Lets any task of asyncio end a block that has a cancel scope of anyio.

The blocks of ``within(...).open`` and of the recipes need such a scope, so that shields hold in them and calls in them
get their deadline. anyio lets only the task that has entered a scope leave it, but asyncio does not keep to that:

    the program's task                        a task that asyncio starts
    enters the block in a generator
    drops the generator with ``break``
    goes on, still inside the scope           closes the generator; anyio refuses to end the scope
    is cancelled, in unrelated code

Invariant: when a block ends, its scope is the innermost one of the task that ends it, and no longer around the first.
"""

# ruff: noqa: SLF001 - anyio has no public way to move a scope, and only this file uses the private one

from __future__ import annotations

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

    # The first task moves up, with the scopes that it has entered since. The tasks of a group stay inside.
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
    while scope._pending_uncancellations:  # `asyncio.timeout` would take them for a cancellation from outside
        scope._pending_uncancellations -= 1
        first.uncancel()
    scope._restart_cancellation_in_parent()

    scope._parent_scope = None
    scope._active = False
    scope.__enter__()
