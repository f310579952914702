"""The calls without streams that are waiting on this node, so that the dashboard finds those that hang.

A walk through the node's tasks would find them too, but would pass each open stream. Only calls that an observer times
are listed here, and only from their first wait on.
"""

from collections import defaultdict
from itertools import islice
from typing import TypeAlias

from trio.lowlevel import Task

HandlerName: TypeAlias = tuple[str, str]
"""A service and a command."""


class WaitingCalls[C]:
    """A queue for each handler. Together they hold at most as many calls as peers may have open."""

    def __init__(self) -> None:
        self.by_handler = defaultdict[HandlerName, "dict[C, Task]"](dict)

    def add(self, handler: HandlerName, call: C, task: Task) -> None:
        """Append a call, with the task that runs it."""
        self.by_handler[handler][call] = task

    def remove(self, handler: HandlerName, call: C) -> None:
        """Forget a call."""
        calls = self.by_handler[handler]
        calls.pop(call, None)
        if not calls:
            del self.by_handler[handler]

    def first(self, handler: HandlerName, count: int) -> list[tuple[C, Task]]:
        """Return the front of a queue."""
        return list(islice(self.by_handler[handler].items(), count))

    def move_to_end(self, handler: HandlerName, call: C) -> None:
        """Let the calls behind this one reach the front."""
        calls = self.by_handler[handler]
        calls[call] = calls.pop(call)
