"""The starts of one open key: reminders that each start a run of a workflow, and that belong to a write.

A handler calls ``start``, and changes its state in the next line. A commit between the two would store the start
without that change, and a crash would leave it so. So a start is an edit that waits in the `WriteLog` for the next
write. This file makes sure that such a write comes:

    the handler ends            its answer or error waits for the write                      `commit_after`
    it has no turn, or leaves   a task takes the turn, if calls take turns, and writes       `_commit_later`

A handler with ``once=True`` needs none of this: its starts are part of its one write.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from swimring._internal.clean_tasks import start_clean

from .handler_writes import commit_starts
from .working_state import detached

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from swimring.ownership.leases.context import Context
    from swimring.state import StoredReminder

    from .kept_state import KeptState

T = TypeVar("T")

STARTS_WITHIN: Final = 2.0
"""Seconds after a start for which answers of its key wait until its run exists."""

_log = logging.getLogger("swimring.ownership")


class KeyStarts:
    """Commits the starts of one open key, and lets its answers wait for their runs."""

    __slots__ = ("_added", "_attempt_ended", "_context", "_key", "_turn")

    def __init__(self, key: KeptState, context: Context, turn: Callable[[], AbstractAsyncContextManager[None]]) -> None:
        self._key = key
        self._context = context
        self._turn = turn
        self._added = 0
        """Counts the starts, so that only a handler during which one was added depends on a commit."""
        self._attempt_ended: trio.lowlevel.ParkingLot | None = None

    def add(self, start: StoredReminder) -> None:
        """Let the next write of the working state contain ``start``.

        Raises:
            LocalProtocolError: the state cannot be stored with it.
        """
        log = self._key.log
        self._key.encode_for_write((*log.reminders, start))
        if not log.starts:
            start_clean(self._context.nursery, self._commit_later, name="swimring start")
        log.add_start(start)
        self._added += 1

    async def commit_after(self, handling: Awaitable[T]) -> T:
        """Await a handler without ``once=True``, and commit the starts that it has made; raises as `checkpoint`."""
        added = self._added
        try:
            value = detached(await handling)  # see `wait_runs_exist`
        except Exception:
            if self._added != added:
                await self._commit()
            raise
        if self._added != added:
            await self._commit()
        return value

    async def _commit_later(self) -> None:
        try:
            await self._commit()
        except Exception as error:  # noqa: BLE001 - the starts stay for the next write, and their handler gets its error
            _log.debug("the starts of %s are not committed yet: %r", self._key.lease, error)

    async def _commit(self) -> None:
        key = self._key
        if key.log.starts or key.log.is_pending:
            # Without the turn, this would commit half of the change of the handler that has it.
            async with self._turn() if key.owned.one_at_a_time else nullcontext():
                await commit_starts(key)

    # ------------------------------------------------------------------------------------------------- waiting for runs

    async def wait_runs_exist(self, deadline: float) -> None:
        """Wait a moment for the runs that the key has just started, so that a caller with its answer finds them.

        The starts need the turn, so the call must have given it up. At least half of its time until ``deadline`` stays.
        """
        since = self._context.boot_time() - STARTS_WITHIN
        young = {id_: made - since for id_, made in self._untried().items() if made > since}
        if not young:
            return
        seconds = min(max(young.values()), STARTS_WITHIN, (deadline - trio.current_time()) / 2)
        with trio.move_on_after(max(0.0, seconds)):
            while not (young.keys().isdisjoint(self._untried()) or self._key.lease.is_closed):
                self._attempt_ended = self._attempt_ended or trio.lowlevel.ParkingLot()
                await self._attempt_ended.park()

    def _untried(self) -> dict[str, float]:
        """Return the starts that have neither made their run nor failed: by id, when each was made."""
        log = self._key.log
        return {one.id: one.due for one in log.only_starts(log.reminders) if not one.failures}

    def wake(self) -> None:
        """Let the waiting answers look again, because a start has ended or failed, or the key is closed."""
        if self._attempt_ended is not None:
            self._attempt_ended.unpark_all()
            self._attempt_ended = None
