"""The writes that a round makes without the turn of its key.

The handler that has the turn may have unwritten edits, which an error has to undo. So a round writes *ahead* of these:

    a transaction    appends a record ... waits ................ raises, which undoes only the append
    the round                              moves the cursor

Invariant: a round stores nothing of a handler that still runs. But the cursor never passes a change that an ended turn
has left unsaved, since the consumer may have made it. Only then does a round need the turn, and while a transaction has
set the queue's time or deleted the key, which would overwrite the round's reminder.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from swimring.errors import LocalProtocolError
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.turn import REMINDER, RETURNED, PlainTurn
from swimring.ownership.turns.key_lock import in_turn

from .backlog import Backlog, Waiting
from .round_reminder import RoundReminder


class RoundWrites:
    """Those of one round. They wait for no commit."""

    __slots__ = ("_backlog", "_key", "_stored")

    def __init__(self, key: Activation, backlog: Backlog, stored: RoundReminder) -> None:
        self._key = key
        self._backlog = backlog
        self._stored = stored

    async def between_turns(self, write: Callable[[], None]) -> None:
        """Call ``write`` at once if that is safe, and else in a turn."""
        working = self._key.working
        has_edits = self._backlog.records.log.has_changes or bool(working.log.staged)
        has_unsaved = working.has_put_off_save or (has_edits and not self._key.owned.saves_changes)
        has_set_queue = working.transaction is not None and working.transaction.has_set(self._backlog.name)
        if not (has_unsaved or has_set_queue):
            write()
            return
        async with in_turn(self._key, is_call=False):
            with suppress(LocalProtocolError):  # an invalid state goes back to the last write
                PlainTurn(self._key, REMINDER).end(RETURNED)  # writes what earlier turns have left unsaved
            write()

    async def move_cursor(self, done: int) -> None:
        """Write that the records in hand are finished, and that the cursor is at the id ``done``."""
        await self.between_turns(partial(self._move_cursor, done))

    def _move_cursor(self, done: int) -> None:
        if self._stored.find() is not None:
            self._write_ahead(partial(self._backlog.move_cursor, done, self._stored.in_hand))
            self._stored.note_finished()

    async def replace_in_hand(self, changed: list[Waiting]) -> None:
        """Write other values for the records in hand."""
        await self.between_turns(partial(self._rewrite, changed))
        self._stored.replace_in_hand(changed)

    def _rewrite(self, changed: list[Waiting]) -> None:
        self._stored.current()
        self._write_ahead(partial(self._backlog.rewrite, changed))

    def _write_ahead(self, edit: Callable[[], None]) -> None:
        self._backlog.records.log.write_ahead(edit)
        log = self._key.working.log
        log.write(log.last, is_working=False)
