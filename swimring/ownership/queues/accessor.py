"""The ``own`` of a consumer's handler, and its block ``finish()``.

A consumer has no turn, so it changes its key only in blocks. ``finish()`` is the one that counts once: it is a
transaction whose write also moves the cursor.
"""

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from swimring._internal.error_codes import ErrorCode, code_of, with_code
from swimring.errors import ConfigError, LocalProtocolError
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.state_accessor import StateAccessor
from swimring.ownership.working_state.lost_changes import ChangeLost
from swimring.ownership.working_state.transaction import Transaction
from swimring.service import NewReminder
from swimring.service.keys.consumers import FINISH_INSTEAD
from swimring.state import SEND

from .backlog import Backlog
from .round_reminder import RoundReminder

type _Block = AbstractAsyncContextManager[None]

_log = logging.getLogger("swimring.ownership")


class ConsumerAccessor(StateAccessor):
    """Stands behind the ``own`` of one run of a consumer's handler."""

    __slots__ = ("_backlog", "_has_ended", "_is_finishing", "_name", "_reminder", "_undone", "_watch_block")

    def __init__(
        self, key: Activation, backlog: Backlog, reminder: RoundReminder, watch_block: Callable[[_Block], _Block]
    ) -> None:
        """``watch_block`` surrounds each block of ``own.turn()``."""
        super().__init__(key)
        self._backlog = backlog
        self._reminder = reminder
        self._watch_block = watch_block
        self._name = backlog.name
        self._is_finishing = self._has_ended = False
        self._undone: list[tuple[object, int]] = []
        """The state objects that the rollbacks of its own blocks have replaced, each with its fingerprint."""

    def end(self) -> None:
        """Note that the handler has ended."""
        self._has_ended = True
        self.note_ended(goes_on=False)

    def turn(self, *, save: bool = True) -> AbstractAsyncContextManager[None]:
        """Run a block in a turn."""
        if self._is_finishing:
            return super().turn(save=save)
        warned, name = self._key.table.warned, (self._key.owned.service, self._name)
        if self._backlog.consumer.once and name not in warned:
            warned.add(name)  # the block is in a helper. A refusal could come behind a mail, and stop the queue
            text = "in %s, the consumer of %s has used own.turn(): %s"
            _log.warning(text, *name, FINISH_INSTEAD, extra={"event": "consumer.block"})
        if self._undone:
            raise LocalProtocolError("own.turn() after an undone finish(): use another finish(), or let the error out")
        return self._watch_block(super().turn(save=save))

    @asynccontextmanager
    async def finish(self) -> AsyncIterator[None]:
        """Run the block of `DueRecord.finish`."""
        if self._key.holds_turn():
            raise LocalProtocolError("finish() inside own.turn() or finish(): it takes the turn by itself")
        async with super().turn():
            if self._has_ended:
                raise LocalProtocolError("finish() after the consumer's handler has ended")
            self._is_finishing = True
            working, fingerprint = self._key.working, self._key.owned.form.fingerprint
            found = working.state_object
            try:
                async with self._finishing():
                    yield
                    if any(fingerprint(state) != before for state, before in self._undone):
                        raise ChangeLost("finish() has changed the state of an undone block: read own.state anew")
            except BaseException:
                if self._object is not None and working.state_object is not found:
                    self._undone.append((found, fingerprint(found)))
                    self._object = None  # so it gets a further block
                raise
            finally:
                self._is_finishing = False
        if not self._key.owned.saves_changes and self._key.log.is_pending:  # else the block has waited
            await self._key.working.wait_committed()

    @asynccontextmanager
    async def _finishing(self) -> AsyncIterator[None]:
        """Run a block as a transaction, in a turn whose end commits it."""
        reminder, log = self._reminder, self._backlog.records.log
        if not reminder.in_hand:
            raise LocalProtocolError("finish() of a record that is finished already: use it once")
        reminder.current()
        transaction = Transaction(self._key.working, None, keeps_object=self._key.has_other_users)
        try:
            yield
            if log.last.life == log.written.life:  # else the block has deleted the key
                self._backlog.move_cursor(reminder.last_in_hand, reminder.in_hand)
            state, reminders = transaction.prepare()
        except BaseException as error:
            try:
                if isinstance(error, Exception):
                    transaction.refuse_undone_checkpoint(error)
            finally:
                transaction.roll_back()
            if code_of(error) is ErrorCode.TOO_LARGE and len(reminder.in_hand) > 1:
                size = len(reminder.in_hand)
                advice = f"finish() of {size} records is too large: give consume() a batch= below {size}"
                raise with_code(ErrorCode.TOO_LARGE, LocalProtocolError(f"{advice}. It has met: {error}")) from error
            raise
        transaction.write(state, reminders, may_be_undone=False)
        reminder.note_finished()

    def finish_batch_instead(self) -> AbstractAsyncContextManager[None]:
        """Refuse that block for one record of a batch."""
        raise LocalProtocolError("finish() of one record of a batch: a batch ends as a whole, so use records.finish()")

    async def remind(self, new: NewReminder) -> None:
        """Set a reminder or send a call, unless that would lose the record or repeat the call."""
        if new.name == self._name:
            allowed = "to return would finish the record: raise Later(after=...) to get it again after a pause"
            raise ConfigError(f"reminder {new.name}", "set by its own consumer", allowed)
        if new.name == SEND and not (self._is_finishing and self._key.holds_turn()):
            allowed = "send in `async with record.finish():`, or each attempt would send the call again"
            raise ConfigError("own.send", f"the consumer of {self._name}", allowed)
        await super().remind(new)
