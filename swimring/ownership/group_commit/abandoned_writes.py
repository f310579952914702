"""Finishes the commit of a write whose handler has abandoned it: it was cancelled while it waited for that commit.

Such a write stays pending. Readers see only committed states, so they would deny it until the next write brings it out:

    add(100) times out
    get() returns None, also a minute later
    add(1) returns 101

So a task takes the handler's place in the group commit. It makes no write of its own, and later writes win:

1. `OpenState.wait_committed` is cancelled, and notes the handler in ``abandoned_by``.
2. The handler ends. It may first have taken its change back, as in ``finally: own.state -= 100``.
3. The key's `RunningCalls` calls `OpenState.take_abandoned`, and then `AbandonedWrites.commit_soon`.
4. `OpenState.commit_abandoned` commits the write, unless step 2 has changed the working state.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from swimring._internal.clean_tasks import start_clean

from .open_state import OpenState

_log = logging.getLogger("swimring.ownership")


class AbandonedWrites:
    """The task that commits the abandoned writes of one key. There is at most one, however many callers give up."""

    __slots__ = ("_is_due", "_scope", "_working")

    def __init__(self, working: OpenState) -> None:
        self._working = working
        self._is_due = False
        """Whether a write was abandoned since the task last began to commit."""
        self._scope: trio.CancelScope | None = None
        """That of the task, while there is one."""

    def commit_soon(self, nursery: trio.Nursery, wait_open: Callable[[], Awaitable[bool]]) -> None:
        """Commit the last write, if ``wait_open`` finds that this node still serves the key."""
        self._is_due = True
        if self._scope is None:
            self._scope = trio.CancelScope()
            # As `start_soon`, but without the context variables of the call that has given up.
            start_clean(nursery, self._run, self._scope, wait_open, name="swimring abandoned write")

    def cancel(self) -> None:
        """End the task, because the key closes. Its hand-off has the state."""
        if self._scope is not None:
            self._scope.cancel()

    async def _run(self, scope: trio.CancelScope, wait_open: Callable[[], Awaitable[bool]]) -> None:
        with scope:
            while self._is_due and await wait_open():
                self._is_due = False
                try:
                    await self._working.commit_abandoned()
                except Exception as error:  # noqa: BLE001 - its caller has left, and knows that the write may have failed
                    _log.debug("an abandoned write of %s was not committed: %r", self._working.lease, error)
        self._scope = None
