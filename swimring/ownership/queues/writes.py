"""The writes that a round makes without the turn of its key.

A write stores all edits of the key's records. So a round must not write while another handler has unwritten ones:

    a transaction    appends a record ... waits ................ raises, which has to undo the append
    the round                              moves the cursor      would have stored the append

Invariant: a round writes only what it has edited itself. It takes the turn if another handler has edited records, sent
a call, or deferred this queue, or has left a change unsaved. A handler that only changes the state does not hold it up.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from swimring.errors import LocalProtocolError, SwimringError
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
        """Call ``write`` when no other handler has unwritten edits."""
        working = self._key.working
        has_edits = self._backlog.records.log.has_changes or bool(working.log.staged)
        has_set_queue = working.transaction is not None and working.transaction.has_set(self._backlog.name)
        if not (has_edits or has_set_queue or working.has_put_off_save):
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
        if self._stored.find() is None:
            return
        try:
            self._backlog.move_cursor(done, self._stored.in_hand)
        except SwimringError:  # too many edits wait for the storage
            self._backlog.records.log.undo()
            raise
        self._write_edits()
        self._stored.note_finished()

    async def replace_in_hand(self, changed: list[Waiting]) -> None:
        """Write other values for the records in hand."""
        await self.between_turns(partial(self._rewrite, changed))
        self._stored.in_hand = changed

    def _rewrite(self, changed: list[Waiting]) -> None:
        self._stored.current()
        self._backlog.rewrite(changed)
        self._write_edits()

    def _write_edits(self) -> None:
        self._backlog.records.log.disown()
        log = self._key.working.log
        log.write(log.last)
