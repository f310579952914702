"""Stops hypercorn on Trio, and waits for its requests. ASGI has no message for either, so this reads Trio's task tree.

    hypercorn's task
    |- a nursery        the lifespan
    |- a nursery        a task for each connection. When the server stops, it gets the deadline ``graceful_timeout``
    '- a nursery        `trio.serve_listeners`. The server stops if this nursery is cancelled

Under another server these functions find nothing, and have no effect.
"""

import math
from typing import Final

import trio

_CLOSING: Final = 1.0
"""Seconds that cancelled requests have to end. One whose client does not read may never end."""


def nurseries_of_server(lifespan: trio.lowlevel.Task) -> list[trio.Nursery]:
    """Return the nurseries that the tasks above that of the lifespan have opened since its start."""
    found: list[trio.Nursery] = []
    above = lifespan.parent_nursery
    while above is not None:
        opened = above.parent_task.child_nurseries
        found += opened[opened.index(above) + 1 :]
        above = above.parent_task.parent_nursery
    return found


def stop_accepting(server: list[trio.Nursery]) -> None:
    """Make the server close its port, finish its requests, and end the lifespan."""
    for nursery in server:
        if any(getattr(task.coro, "cr_code", None) is trio.serve_listeners.__code__ for task in nursery.child_tasks):
            nursery.cancel_scope.cancel()


def last_deadline(server: list[trio.Nursery]) -> float:
    """Return when a stopping server cancels its open requests. A client that does not read can outlast that."""
    return max((nursery.cancel_scope.deadline for nursery in _closing(server)), default=-math.inf)


async def wait_requests() -> None:
    """Wait until the requests of a stopping server have ended, or it has cancelled them.

    hypercorn 0.19 ends the lifespan while requests still run, and drops them as soon as the lifespan has ended. The
    wait counts towards its ``shutdown_timeout``, most of which the node needs for the hand-off.
    """
    for nursery in _closing(nurseries_of_server(trio.lowlevel.current_task())):
        if nursery.child_tasks:
            watcher = _LastTask(nursery)
            trio.lowlevel.add_instrument(watcher)
            try:
                with trio.move_on_at(nursery.cancel_scope.deadline + _CLOSING):
                    await watcher.has_ended.wait()
            finally:
                trio.lowlevel.remove_instrument(watcher)


def _closing(server: list[trio.Nursery]) -> list[trio.Nursery]:
    return [nursery for nursery in server if nursery.cancel_scope.deadline != math.inf]


class _LastTask(trio.abc.Instrument):
    """Notices that the nursery of another task has become empty."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self.has_ended: Final = trio.Event()

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        if task.parent_nursery is self._nursery and not self._nursery.child_tasks:
            self.has_ended.set()
