"""The cancel scopes in which a call was made, so that any task can read their deadline later.

A program may put off the deadline of a scope while its call runs, and the handler then has to get the later deadline.
Trio has no public way to list the scopes of a task, so `scopes_around` uses its private attributes. If a version of
Trio lacks them, the list is empty, and each call keeps its first deadline.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

from swimring._internal.fallbacks import note_fallback

from .event_loop import EventLoop


def scopes_around(task: Any) -> list[Any]:
    """Return each `trio.CancelScope` around ``task``, the innermost first; none if it is no task of a known kind."""
    scopes = []
    try:
        status = task._cancel_status  # noqa: SLF001 - there is no public way to the scopes
        while status is not None:
            scopes.append(status._scope)  # noqa: SLF001 - the same
            status = status._parent  # noqa: SLF001 - the same
    except AttributeError:
        note_fallback("trio", "a call keeps the deadline with which it began")
        return []
    return scopes


def deadline_of(scopes: Sequence[Any]) -> float:
    """Return the earliest deadline of ``scopes``, from the innermost up to the first shield.

    Without scopes it is minus infinity. Callers only ever move a deadline to a later time, so they then keep theirs.
    """
    if not scopes:
        return -math.inf
    deadline = math.inf
    for scope in scopes:
        deadline = min(deadline, scope.deadline)
        if scope.shield:
            break
    return deadline


class CallScopes:
    """The scopes around the opening of a call. They count for all its attempts, also after their blocks have ended.

    So a time limit around only the opening still ends a handler that hangs, and a limit around one read does not.
    """

    __slots__ = ("_first", "_list_current", "_scopes")

    def __init__(self, event_loop: EventLoop) -> None:
        """Keep the scopes around the current task."""
        self._first = event_loop.deadline()
        self._scopes: Sequence[Any] = ()
        self._list_current: Callable[[], Sequence[Any]] | None = None
        keep_scopes = event_loop.keep_scopes
        if keep_scopes is not None and self._first != math.inf:
            self._scopes = keep_scopes()

    def bind_to_task(self, event_loop: EventLoop) -> None:
        """Count only the scopes that stay around the current task. ``nursery.start`` moves a task out of some."""
        watch_scopes = event_loop.watch_scopes
        if self._scopes and watch_scopes is not None:
            self._list_current = watch_scopes()

    def deadline(self) -> float:
        """Return their current deadline, but none before that of the opening."""
        scopes = self._scopes
        if self._list_current is not None:
            scopes = [scope for scope in self._list_current() if scope in self._scopes]
        return max(self._first, deadline_of(scopes))
