"""The attempt of a reminder that is no queue: it calls its handler once, and then removes the reminder.

`attempt.py` has the order of the steps. `HandlerKind` decides in which kind of turn the handler runs.
"""

import hashlib
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from typing import Any, cast, override

import trio

from swimring._internal.error_codes import is_deadlock
from swimring._internal.log_throttle import LogThrottle
from swimring.containment import failure_in_task
from swimring.errors import LocalProtocolError, Overloaded, OwnershipLost
from swimring.identity import CALLER_ID_SIZE
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.turn import ONCE_REMINDER, REMINDER, PlainTurn, TransactionTurn
from swimring.ownership.group_commit.open_state import OpenState, new_id
from swimring.rpc import OutgoingCall, ReminderCalls
from swimring.service import REMINDER_COMMAND, OwnedKeys, Reminder
from swimring.service.keys.reminders import watching_call_id
from swimring.state import StoredReminder
from swimring.state.work_kinds import CONSUMER, START

from .attempt import CUT_COMMITS_WITHIN, Attempt, StateBefore, title_of
from .open_key import describe_failure, draw_chance

_log = logging.getLogger("swimring.ownership")


class HandlerKind(Enum):
    """How the handler of a reminder uses the state of its key."""

    PLAIN = auto()
    """It changes the working state, and may make checkpoints. An error undoes nothing."""
    TRANSACTION = auto()
    """It has ``once=True``: its end is its only write, and an error undoes its changes."""
    SHARED = auto()
    """It has ``shared=True``: it only reads, and runs beside other calls. The working state may be half changed."""
    START = auto()
    """It starts a workflow run, and does not use the state. The key may be deleted: see `KeyStarts`."""
    CONSUMER = auto()
    """It is a consumer of records, and takes a turn for each of its blocks: see `../queues`."""


def handler_kind(owned: OwnedKeys[Any], name: str) -> HandlerKind:
    """Return how the handler of the reminders ``name`` uses the state."""
    kind = owned._kinds[name]  # noqa: SLF001 - hidden only from users
    if kind is START:
        return HandlerKind.START
    if kind is CONSUMER:
        return HandlerKind.CONSUMER
    if owned._is_shared(name):  # noqa: SLF001
        return HandlerKind.SHARED
    if owned._is_once(name):  # noqa: SLF001
        return HandlerKind.TRANSACTION
    return HandlerKind.PLAIN


class TimerAttempt(Attempt):
    """One run of the handler of a timer, of the start of a workflow run, or of the removal of expired records."""

    _FOR_FRESH_ANSWER = "raise in its handler or set a new reminder"

    def __init__(
        self, host: Activation, due: StoredReminder, *, clock: Callable[[], float], warnings: LogThrottle
    ) -> None:
        """Begin the next attempt of ``due``."""
        working = host.working
        self._kind = handler_kind(working.owned, due.name)
        self._late = clock() - due.due
        begun, needs_own_commit = self._begin(working, due, clock)
        super().__init__(host, begun, needs_own_commit=needs_own_commit, clock=clock, warnings=warnings)

    def _begin(
        self, working: OpenState, due: StoredReminder, clock: Callable[[], float]
    ) -> tuple[StoredReminder, bool]:
        """Return the reminder with the count of this attempt, and whether that needs a commit of its own."""
        needs_own_commit = not self._is_counted_by_handler(working, due)
        at_opening = working.lease.restored
        if not needs_own_commit and at_opening is not None and due in at_opening.reminders:
            # An earlier owner has set the reminder, and may have died in an attempt that no commit has counted. Assume
            # so. Otherwise a handler that kills its node before its first checkpoint would never be parked.
            needs_own_commit = True
            due = replace(due, lost=1)
        if due.data:
            # A field of the data with a default such as `uuid4` would differ in each attempt. Store its first value.
            due = replace(due, data=working.owned._with_drawn_fields(due.name, due.data))  # noqa: SLF001
        if due.failures and due.attempt == due.failures:
            due = due.with_age_renewed(now=clock())
        # The token is the same in all attempts. The ids of the handler's calls, and its `call_id`, derive from it.
        token = due.token or new_id(working)[:CALLER_ID_SIZE]  # releases up to 0.9 set a reminder without one
        return due.begin(token, now=clock()), needs_own_commit

    def _is_counted_by_handler(self, working: OpenState, due: StoredReminder) -> bool:
        """Return whether this is a first attempt whose handler makes a checkpoint before it has any effect.

        That checkpoint counts the attempt, so each new workflow run needs one commit less. A declaration promises
        such a checkpoint with ``checkpoints_first``, a predicate of the state.
        """
        checkpoints_first = working.owned.checkpoints_first
        if checkpoints_first is None or due.attempt or self._kind is HandlerKind.SHARED:
            return False
        with suppress(LocalProtocolError):  # the state cannot be read
            return checkpoints_first(working.get_state())
        return False

    @override
    def _still_set(self) -> StoredReminder | None:
        """Return the stored reminder of this attempt; None if a handler has removed it or set it anew."""
        found = self._reminders.find(self.reminder)
        if found is None or found.attempt != self.reminder.attempt:  # one that is set anew has had no attempt
            return None
        return found

    @override
    def _describe(self) -> str:
        return title_of(self._working, self.reminder.name)

    # ------------------------------------------------------------------------------------------------ the ordinary path

    @override
    async def _commit_count(self) -> None:
        await self._reminders.commit()

    @override
    async def _handle(self, handle: Callable[..., Awaitable[object]]) -> bool:
        calls = self._open_calls()
        self._calls = calls
        if self._kind is HandlerKind.PLAIN:
            self._state_before = StateBefore(self._working)
        try:
            return await self._run_handler(handle, calls)
        except BaseException as error:
            self._calls = None  # or `fail_for_restart` would count the failure again, during the commit below
            self._record_working_change()
            _, cancellation = failure_in_task(error)
            if cancellation is None:
                await self._commit_failure(error, calls)
            else:
                self._warn_of_lost_round()
                # If the key moves or restarts, `release_for_move` or `fail_for_restart` has stored the end. Otherwise
                # ``call_lifetime`` has cut the handler, and that must not count as a death of the node.
                if self._host.can_commit():
                    with trio.move_on_after(CUT_COMMITS_WITHIN, shield=True):
                        await self._commit_failure(error, calls)
            raise
        finally:  # no await here: see the end of `Attempt.run`
            self._calls = None
            self._state_before = None

    async def _run_handler(self, handle: Callable[..., Awaitable[object]], calls: ReminderCalls) -> bool:
        working = self._working
        call_id = self._call_id()
        argument = Reminder(
            name=self.reminder.name,
            id=self.reminder.id,
            data=working.owned.load_reminder_data(self.reminder.name, self.reminder.data),
            call_id=call_id,
            attempt=self.reminder.attempt,
            late=self._late,
        )

        async def handle_attempt(*more: object) -> None:
            # In this block, the handler's calls go through `calls`, which also notes whether it reads its `call_id`.
            # Its end may raise a refusal, so it lies within a transaction, which that has to undo.
            with calls, watching_call_id(calls.note_id_read):
                await handle(argument, *more)

        if self._kind is HandlerKind.TRANSACTION:
            transaction = TransactionTurn(self._host, ONCE_REMINDER)
            await transaction.run(handle_attempt, call_id)
            return transaction.awaits_own_write
        if self._kind is HandlerKind.PLAIN:
            turn = PlainTurn(self._host, REMINDER)
            await turn.run_reminder(handle_attempt)
            return turn.awaits_own_write
        await handle_attempt()
        return False

    def _call_id(self) -> str:
        """Return the idempotency key for other systems, which all attempts of the reminder share."""
        service, raw_key = self._working.lease.state_key
        return hashlib.blake2b(self.reminder.token + service.encode() + b" " + raw_key, digest_size=16).hexdigest()

    @override
    def _before_storing(self, state: bytes) -> None:
        self._record_change_in(state)

    @override
    def _remove(self, *, has_written: bool) -> bool:
        """Remove the reminder. Return whether a write has to be committed: that of the handler, or else a new one."""
        # If the handler has set its reminder anew, the key has a new one with this name and id, which stays.
        needs_write = True
        if self._still_set() is not None:
            self._reminders.remove(self.reminder)
        elif (following := self._reminders.find(self.reminder)) is not None and following.error != self.caught_error:
            self._reminders.update(replace(following, error=self.caught_error))  # the failure of a round has ended
        else:
            needs_write = self._kind is HandlerKind.START
        return has_written or (needs_write and self._working.log.write_reminders())

    # -------------------------------------------------------------------------------------------------------- a failure

    async def _commit_failure(self, error: BaseException, calls: ReminderCalls) -> None:
        """Commit that the attempt has failed, with the time of the retry."""
        current = self._still_set()
        if current is not None:
            stretch = 1.0
            if is_deadlock(error):  # with equal pauses, the two reminders of a cycle would meet again
                stretch += draw_chance(self._working) / 2
            self._record_failure(current, calls, stretch=stretch, error=error)
        else:
            if self._reminders.find(self.reminder) is not None and calls.is_id_read:
                warn_of_new_call_id(self._working, self.reminder.name)
            if (following := self._next_round()) is None:
                return
            self._reminders.update(replace(following, error=describe_failure(error)))  # it keeps its time
        with suppress(OwnershipLost, Overloaded):  # without this commit, the retry merely comes without a pause
            await self._reminders.commit()

    def _next_round(self) -> StoredReminder | None:
        """Return the reminder that the program has set in the place of this one, if a commit has stored it."""
        is_of_recipe = self._working.owned._name_work is not None  # noqa: SLF001 - jobs and runs resume from their state
        stored = self._working.log.copy
        following = self._reminders.find(self.reminder)
        if is_of_recipe or stored is None or following is None or following.attempt:
            return None
        # Until the new reminder is stored, the handler may be in that very ``remind``, as its last act.
        return following if any(reminder.token == following.token for reminder in stored.reminders) else None

    def _warn_of_lost_round(self) -> None:
        """Warn of a cancelled handler that had set its reminder anew. No node repeats what it has left undone."""
        following = self._next_round()
        is_for_later = following is not None and following.due > self._clock()  # else it is a retry
        if self._kind is HandlerKind.PLAIN and is_for_later:
            text = "%s was cancelled after it had been set anew, so the rest of this round is not repeated: "
            text += "call remind at the end of its handler, or give that once=True"
            _log.warning(text, title_of(self._working, self.reminder.name), extra={"event": "reminder.unfinished"})

    @override
    def _record_failure(
        self, current: StoredReminder, calls: ReminderCalls, *, stretch: float = 1.0, error: BaseException | None = None
    ) -> None:
        # The failure and the notes go together: the next attempt takes each call without a note for a new one.
        failed = self._failed(current, stretch=stretch, error=error)
        self._reminders.update(replace(failed, notes=self._notes_of(calls, current)))

    # ----------------------------------------------------------------------------------------- the calls of the handler

    def _open_calls(self) -> ReminderCalls:
        """Return the object that tells a repeated call of the handler from a new one. Its arguments are below.

        age            seconds since the first attempt, or None in that attempt. The callee must have kept its answers
                       for so long to recognise a repetition
        are_complete   whether the notes cover all earlier calls, so that a call without a note is new for certain
        is_sole        asks whether no other node can have run the same reminder meanwhile, as during a pause
        had_changed    whether an earlier attempt has changed the state. An equal call may then be for other work
        has_changed    asks the same about this attempt
        """
        reminder = self.reminder
        # Releases before 0.4 store neither the time of the first attempt, nor notes, nor changes.
        has_history = reminder.began is not None
        if reminder.attempt == 1:
            age = None
        elif reminder.began is None:
            age = 0.0
        else:
            age = max(0.0, self._clock() - reminder.began)
        all_earlier_have_failed = reminder.attempt == reminder.failures + 1  # a lost or moved one has left no notes
        return ReminderCalls(
            reminder.token,
            age=age,
            notes=reminder.notes,
            are_complete=has_history and all_earlier_have_failed,
            is_sole=self._host.is_sole_owner,
            had_changed=reminder.has_changed or not has_history,
            has_changed=self._record_working_change,
            on_ambiguous=self._warn_of_ambiguous_call,
            on_call=self._on_call,
        )

    def _on_call(self, call: OutgoingCall) -> None:
        """Let a move of the key cancel a shared reminder at once, if that reminder calls a key of its own service.

        Otherwise both would wait until the time for the move is over: a call of a moving key waits at the next owner
        until the key has closed here, and the key closes only when its reminder has ended. The same cycle forms between
        two moving keys whose reminders call each other.
        """
        self._note_call(call)
        if self._kind is HandlerKind.SHARED and call.ns == self._working.owned.service:
            self._host.running.give_up_budget()


def attempt_in(key: Activation) -> TimerAttempt | None:
    """Return the attempt that runs in a key."""
    return cast("TimerAttempt | None", key.attempt)


def warn_of_new_call_id(working: OpenState, name: str) -> None:
    """Log that a reminder was set anew, although a failed attempt may have given its ``call_id`` to another system.

    The new reminder cannot inherit the id: if it stands for a new charge, that system would drop it as a repetition.
    """
    _log.warning(
        "%s was set anew, and has another call_id than its failed attempt has read. A system that got that id may "
        "count the work twice. Set one reminder with data for each piece of work",
        title_of(working, name),
        extra={"event": "once.changed", "swimring_handler": f"{working.owned.service} {REMINDER_COMMAND}{name}"},
    )
