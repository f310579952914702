"""A *batch*: the first calls of one line, which share the commit that counts them and the commit that ends them.

A commit stores all waiting calls of its key. With one for each call, a backlog would take quadratic time.

Invariant: a batch makes its calls one after the other, and makes none behind one that has failed. It changes nothing
that is stored: it only leaves its result in `Batch.ends`, for the next round of the `Outbox`.

    the call                        its end is
    has succeeded                   None, which removes it
    has failed                      the call with its failure, its error and the time of its retry
    was behind that, or too late    the call as it was before its attempt was counted

A crash leaves all calls of a batch in doubt, and the next owner repeats them from the first. That has two consequences:

- Only a handler with ``once=True`` can tell a repetition from a new call. Any other call has a batch of its own.
- A receiver in memory can do so only for 45 s. So a batch ends after `_BATCH_WITHIN`, and the next one has as many
  calls as the receiver takes in that time.
"""

import logging
import math
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from typing import Final

import trio

from swimring._internal.call_id import FirstAttemptId, SentCallId
from swimring._internal.differing_retries import retries_may_differ
from swimring.calls import is_forgotten
from swimring.errors import CallError, HandlerFailed
from swimring.ownership.activation.activation import Activation
from swimring.ownership.reminders.open_key import describe_failure, drop_command
from swimring.ownership.reminders.origins import linked_to
from swimring.rpc import AttemptCalls
from swimring.service import SentCall
from swimring.state import StoredReminder

from . import overflow

_BATCH_WITHIN: Final = 5.0
"""Seconds after which a batch begins no further call."""
_LASTING: Final = 30.0
"""Seconds after its first attempt from which the failures of a call are logged."""

_log = logging.getLogger("swimring.ownership")


class Batch:
    """The work of one line between two rounds."""

    def __init__(
        self, key: Activation, calls: list[StoredReminder], *, capacity: float = math.inf, moves_calls: bool = False
    ) -> None:
        self._key = key
        self._context = key.table.context
        self.calls: Final = calls
        """Its calls as they were before their attempt was counted."""
        self.moves_calls: Final = moves_calls
        """Whether it makes no call, and instead moves those of its line between the row and the overflow."""
        self.scope: Final = trio.CancelScope()
        """The round that takes its ends cancels it, and so does one that finds its calls dropped."""
        self.holds_back = False
        """Whether further calls of its line wait for it. Each round sets it anew."""

        # Its result.
        self.ends: dict[str, StoredReminder | None] | None = None
        """What to store in place of each call, by its id; None until the batch is over."""
        self.capacity = capacity
        """How many calls its receiver would take in `_BATCH_WITHIN`."""
        self.unsent_at: float | None = None
        """If a handler has failed, when that attempt began. No later call of the line had been made by then."""

    async def send(self, loaded: dict[str, bytes]) -> None:
        """Make the calls, and set `ends`. ``loaded`` has, by their ids, the data of references that was read before."""
        ends: dict[str, StoredReminder | None] = {call.id: call for call in self.calls}
        began = trio.current_time()
        for count, call in enumerate(self.calls, 1):
            failed = ends[call.id] = await self._attempt(call, loaded)
            took = trio.current_time() - began
            if took > 0:
                self.capacity = count * _BATCH_WITHIN / took
            has_to_stop = self._context.reminders_paused.value or self._key.lease.is_closed
            if failed is not None or took > _BATCH_WITHIN or has_to_stop:
                break
        self.ends = ends

    def end_move(self) -> None:
        """End a batch with `moves_calls`. The overflow has made its own write."""
        self.ends = {}

    async def _attempt(self, stored: StoredReminder, loaded: dict[str, bytes]) -> StoredReminder | None:
        """Make one attempt. If it fails, return the call with the time of its retry."""
        key = self._key
        now = self._context.boot_time()
        begun = counted(stored, now=now)
        is_first_attempt = not stored.attempt and key.lease.backend.is_only_in_storage(key.lease)
        # This gives the call the same id in each attempt, and an age if an earlier one may have reached its handler.
        calls = AttemptCalls(
            stored.token,
            age=None if stored.began is None else max(0.0, now - stored.began),
            notes=begun.notes,
            are_complete=stored.attempt == stored.failures,  # else an attempt was cut off, and has left no notes
            is_sole=key.is_sole_owner,
            id_class=FirstAttemptId if is_first_attempt else SentCallId,
        )
        node = key.table.enter_service(key.owned.service)
        assert node is not None
        try:
            data = loaded.pop(stored.id, None) or await overflow.load(key, stored)
            # Stored arguments cannot differ between attempts, so `retries_may_differ` spares the receiver that check.
            with linked_to(stored.origin, may_continue=False), calls, retries_may_differ():
                await SentCall.load(data).make(node)
        except Exception as error:  # noqa: BLE001 - the receiver has raised it
            loaded.clear()
            failed = begun.fail(now=self._context.boot_time())
            has_handler_run = isinstance(error, HandlerFailed) or isinstance(error.__cause__, HandlerFailed)
            if has_handler_run:  # so no attempt without an end has taken effect, and the notes are complete again
                failed = replace(failed, attempt=failed.failures)
                self.unsent_at = now
            return self._report(replace(failed, notes=calls.notes(), error=describe_failure(error)), error)
        return None

    def _report(self, failed: StoredReminder, error: Exception) -> StoredReminder:
        """Log a lasting failure. Take the call out of its line if no retry can settle it."""
        key = self._key
        destination = "a damaged call"
        with suppress(Exception):
            destination = SentCall.load(failed.data).title
        facts = destination, key.key, key.owned.service
        command = drop_command(key.state_key, failed)
        assert failed.began is not None
        if line_of(failed) != failed.id and isinstance(error, CallError) and is_forgotten(error):
            text = "%s, sent by key %r of %s, holds back no later call: its receiver cannot tell whether it has run. "
            _log.error(text + "To drop it: %s", *facts, command, extra={"event": "once.uncertain"})
            return replace(failed, line=None)
        if self._context.boot_time() >= failed.began + _LASTING:
            text = "%s, sent by key %r of %s, has failed in attempt %d with %s, and later calls to that key wait. "
            text += "`swimring state show` has the error. To drop the call: %s"
            kind = error.type_name if isinstance(error, HandlerFailed) else type(error).__name__
            _log.warning(text, *facts, failed.attempt, kind, command, extra={"event": "send.failing"})
        return failed


def line_of(call: StoredReminder) -> str:
    """Return the name of a call's line. A call that has left its line forms one of its own."""
    return call.id if call.line is None else call.line


def counted(call: StoredReminder, *, now: float) -> StoredReminder:
    """Count an attempt. It never counts as lost, since no code of the program runs here that could end the node."""
    if call.failures and call.attempt == call.failures:
        call = call.with_age_renewed(now=now)
    return replace(call, attempt=call.attempt + 1, began=now if call.began is None else call.began)


def first_calls(line: list[StoredReminder], most: float) -> list[StoredReminder]:
    """Return the calls for the next batch of a line: at least one, and at most ``most``."""
    if line[0].failures or most < 1:  # it may well fail again, and the others would be counted in vain
        return line[:1]
    # A call without ``once=True`` runs again when it is repeated, and that must not happen behind a later call.
    repeatable = list(takewhile(lambda call: SentCall.is_once(call.data), line[: int(most)]))
    return repeatable or line[:1]
