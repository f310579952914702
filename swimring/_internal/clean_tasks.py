"""Tasks that a call starts and that serve other calls too, such as a connection or the sender of a queue."""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol


class _TrioNursery(Protocol):
    """The part of `trio.Nursery` that is used here. This package does not import Trio."""

    @property
    def parent_task(self) -> Any: ...

    def start_soon(self, function: Any, /, *args: Any, name: object = None) -> None: ...


def start_clean(nursery: _TrioNursery, function: Callable[..., Awaitable[object]], *args: object, name: str) -> None:
    """Start a task with the context variables of the task that owns ``nursery``, and none of the current task.

    With ``start_soon``, the task would keep the tenant and the trace of whichever call has needed it first, and show
    them to the log filters and observers that run in it for other calls.
    """
    nursery.parent_task.context.copy().run(nursery.start_soon, function, *args, name=name)
