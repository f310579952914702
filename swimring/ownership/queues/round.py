"""A *round*: one attempt of a queue's reminder, which runs the handler for some records.

Each finished record is written at once, and all of them share one commit:

    commit 1    window = 4, is_open     the append's own commit, if that has *armed* the reminder
    write       cursor = 1              the handler has returned
    commit      cursor = 2              it has used ``finish()``, whose changes are in the same write
    commit      window = 3              record 3 is slow: the finished ones are saved, and the round will end with it
    commit 2    cursor = 3, window = 4  or the failure of record 3, or the end of the reminder

A round that has reached the end of its window *stands*: it waits for further records, for `ROUND_FOR` or so. Each
commit of its key meanwhile stores the cursor, and moves the window on. So the append of a busy key is its only commit.

Invariant: a handler gets only records of a committed, open *window*, and the reminder changes in the same write as the
cursor. So whatever a crash leaves, the next round knows three things:

- which records may have run without a stored end: those of an open window, which is then *in doubt*. Only the first
  of them can have made a call with ``once=True`` (see `once_commits.py`), and sends its calls as repetitions;
- which batch to make: a window in doubt stays as it is until the cursor has reached its end;
- to which record the failures and the notes of the reminder belong.

`Attempt.run` counts the round and reserves the row. From there on, the methods call each other in this order:

    _handle              window after window, with `_wait_next_window` between them; then `_end`
      _run_or_fail       turns an error into the end of the round
        _run_window      reads, and takes record after record
          _run_handler_for

All that runs in the lane's task. Other tasks enter a round only by these methods, none of which waits:

    who                     when                         method               what it may change
    any commit of the key   during `_handle`             `_before_storing`    the reminder's cursor and window; after
                                                                              a deletion, it cancels the handler
    ``own.delete()``        any call deletes the key     `note_deletion`      whether that commit will cancel it
    `Lanes._tick`           a window is `ROUND_FOR` old  `on_tick`            the phase, to `LAST`; it wakes a round
                                                                              that stands, or narrows the window
    `Lanes.hold`            the node drains              `end_standing`       nothing: it wakes the round
    `Activation`            the key begins to move       `release_for_move`   ``lost``; it limits the handler's calls
    `Activation`            an operator restarts it      `fail_for_restart`   the phase, to `ENDED`, with a failure

So any ``await`` may raise `Cancelled`, and after any the round has to ask again for what it relies on:

    what may have happened                         ask
    the reminder is another object, or is gone     `RoundReminder.find`
    the queue is deferred, or the key leaves       `_goes_on_with`
    the queue is paused, or the process stalled    `_may_begin`, after a wait for the storage
    the window is narrower                         `_may_take`
    a record that was read is deleted              `Backlog.still_has`
    the phase is `LAST` or `ENDED`                 `_phase`: see `round_phases.py`
    ``finish()`` has moved the cursor              `RoundReminder.in_hand`, after the handler
"""

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Final, override

import trio

from swimring._internal.clean_tasks import start_clean
from swimring._internal.error_codes import ErrorCode, note_records, with_code
from swimring._internal.log_throttle import LogThrottle
from swimring.codec import encode, noting_drawn
from swimring.containment import failure_in_task
from swimring.errors import LocalProtocolError, Overloaded, OwnershipLost, SwimringError
from swimring.identity import CALLER_ID_SIZE
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.admission import may_still_begin
from swimring.ownership.reminders.attempt import CUT_COMMITS_WITHIN, Attempt, StateBefore
from swimring.ownership.reminders.lane_slots import LaneSlot
from swimring.rpc import OutgoingCall, ReminderCalls
from swimring.service import DueBatch, DueRecord, Later
from swimring.state import StoredReminder
from swimring.state.consumers import Progress, progress_of

from .accessor import ConsumerAccessor
from .backlog import Backlog, Waiting
from .once_commits import OnceCommits
from .own_calls import OwnCalls
from .reports import log_deletion, log_if_cut_by_move, log_undecidable, report_old_answer
from .round_phases import NEXT_PHASE, Phase
from .round_reminder import RoundReminder, begin_round, progress_in
from .time_share import TimeShare
from .wake_ups import Armed
from .window_calls import WindowCalls
from .writes import RoundWrites

ROUND_FOR: Final = 0.5
"""Seconds after which a round commits its finished records, and begins no further one of that window."""
_STANDS_FOR: Final = 5.0
"""Seconds after which a round takes no further window. Its reminder stays due from its beginning, as if late."""
_ARMED_FOR: Final = 1.0
"""Seconds for which an armed reminder needs no commit 1. After a longer wait, that also shows who has the row."""

type _Handle = Callable[..., Awaitable[object]]


class Round(Attempt):
    """One attempt of a consumer's reminder."""

    _FOR_FRESH_ANSWER = "let the called handler raise"

    def __init__(
        self,
        host: Activation,
        due: StoredReminder,
        *,
        slot: LaneSlot,
        calls: WindowCalls,
        share: TimeShare,
        warnings: LogThrottle,
    ) -> None:
        """Begin the next attempt of ``due``, in the lane that has ``slot``."""
        clock = host.table.context.boot_time
        backlog, progress = Backlog(host, due.name), progress_of(due) or Progress()
        now = clock()
        armed = host.work(Armed).names
        is_armed = progress.is_open and due.name in armed
        armed.discard(due.name)
        has_new_window = is_armed or progress.window <= backlog.done
        needs_own_commit = not is_armed or now - due.due > _ARMED_FOR
        begun = begin_round(due, backlog, is_armed=is_armed, now=now)
        super().__init__(host, begun, needs_own_commit=needs_own_commit, clock=clock, warnings=warnings)

        self._slot: Final = slot
        self._window_calls: Final = calls
        self._share: Final = share
        self._backlog: Final = backlog
        self._stored: Final = RoundReminder(begun, host.working, backlog, clock=clock)
        self._writes: Final = RoundWrites(host, backlog, self._stored)
        self._own_calls: Final = OwnCalls(host, self._cancel_for_move)
        follows_crash = due.lost > 0 and not is_armed
        self._once: Final = OnceCommits(self._reminders, backlog, self._stored, follows_crash=follows_crash)
        self._began_at: Final = now

        self._phase = Phase.ROLLING if has_new_window and due.lost <= 1 else Phase.LAST
        self.changed_at = now
        """When its last window began or ended."""
        self._taken = 0
        """How many single records its handler has got."""
        self._accessor: ConsumerAccessor | None = None
        """That of the handler, while a deletion of the key may cancel it."""
        self._has_asked_for_deletion = self._deletion_drops_messages = False
        """What `note_deletion` has learnt of the last deletion."""

    @override
    def _still_set(self) -> StoredReminder | None:
        return self._stored.find()

    @override
    def _describe(self) -> str:
        return f"the consumer {self._backlog.name!r} of key {self._working.key!r}"

    @property
    def last_in_hand(self) -> int:
        """The id of the last record that the handler has; 0 without one."""
        return self._stored.last_in_hand

    # ---------------------------------------------------------------------------------------------- window after window

    @override
    async def _commit_count(self) -> None:
        if self._needs_own_commit:
            await self._reminders.commit()
        else:  # the commit that has armed the reminder has counted this attempt, and may not be acknowledged yet
            await self._working.wait_committed()

    @override
    async def _handle(self, handle: _Handle) -> bool:
        window: int | None = progress_in(self.reminder, self._backlog).window
        try:
            while window is not None and await self._window_calls.run(partial(self._run_or_fail, handle, window)):
                window = await self._wait_next_window()
            if self._phase is not Phase.ENDED and self._stored.find() is not None:
                await self._writes.between_turns(lambda: self._end(None))
        except BaseException as raised:
            await self._end_after_cut(raised)
            if self._stored.in_hand:
                log_if_cut_by_move(self._stored.describe_in_hand(), self._host)
            raise
        finally:
            self._phase = Phase.ENDED
        return self._working.log.is_pending

    async def _run_or_fail(self, handle: _Handle, window: int) -> bool:
        """Run a window, and return whether the round goes on. A failure is committed before observers get it."""
        self._slot.note_attempt()
        try:
            return await self._run_window(handle, window)
        except Exception as raised:  # noqa: BLE001 - it is raised below
            error = raised
        except BaseException as raised:
            await self._end_after_cut(raised)
            raise
        if isinstance(error, OwnershipLost) and not self._host.can_commit():
            raise error
        records = self._stored.describe_in_hand() if self._stored.in_hand else None
        if self._stored.find() is not None:
            if isinstance(error, OwnershipLost) and self._stored.in_hand:  # the key is still here, so it is logged
                cause, error = error, LocalProtocolError(f"the consumer of {self._backlog.name} has failed: {error}")
                error.__cause__ = cause
            await self._writes.between_turns(lambda: self._end(error))
        elif isinstance(error, OwnershipLost) and self._reminders.find(self.reminder) is None:
            return False  # another call has deleted the key, which is no failure
        if _pause_in(error) is not None:
            return False
        with suppress(OwnershipLost, Overloaded):  # without this commit, the retry merely comes without a pause
            await self._reminders.commit()
        if records is not None:
            note_records(error, records)
        raise error

    async def _run_window(self, handle: _Handle, window: int) -> bool:
        """Return whether the handler has finished the records up to the id ``window``."""
        backlog, first = self._backlog, self._taken
        self.changed_at = self._clock()
        if backlog.consumer.takes_batches:
            if batch := await self._read(window, most=backlog.consumer.window):
                await self._run_handler_for(batch, handle)
            return bool(batch) and backlog.done == window  # else the next batch would be only the rest of this window
        # A round may end with any record, and the next reads anew. So the reads grow with what the handler has taken.
        while waiting := await self._read(window, most=min(2 + 2 * self._taken, backlog.consumer.window)):
            for record in waiting:
                if self._taken > first and not await self._may_take(record.id):
                    return False
                if backlog.still_has(record):
                    self._taken += 1
                    await self._run_handler_for([record], handle)
            if backlog.done >= window:
                return True
            is_last_deleted = backlog.done < waiting[-1].id  # until that is committed, each read returns it again
            if is_last_deleted or not await self._may_take(backlog.done + 1):
                break
        return False

    async def _read(self, window: int, *, most: int) -> list[Waiting]:
        """Return the next records; none if none may begin, or if the cursor has only had to pass deleted ones."""
        backlog = self._backlog
        waiting = await backlog.read(window, most=most)
        if not self._may_begin():
            return []
        if not waiting and (done := await backlog.find_end_of_deleted()) is not None:
            await self._writes.move_cursor(done)
        return waiting

    def _may_begin(self) -> bool:
        """Return whether a record may begin after a wait for the storage.

        If the process has stalled in that wait, another node may have taken the key, and paused or run the queue.
        """
        return not self._backlog.is_paused and may_still_begin(self._host, "turn")

    async def _may_take(self, number: int) -> bool:
        """Return whether the handler may get a further record of the window that runs."""
        if self._share.is_slice_over:
            await self._share.wait()
        current = self._goes_on_with()
        if current is None or self._clock() >= self.changed_at + ROUND_FOR:
            return False
        return number <= (progress_of(current) or Progress()).window

    def _goes_on_with(self) -> StoredReminder | None:
        """Return the reminder, unless the key was deleted or leaves, the queue was deferred, or the node paused."""
        current = self._stored.find()
        if current is None or self._stored.is_rescheduled(current):
            return None
        context = self._host.table.context
        is_node_paused = context.reminders_paused.value or context.queues_held.is_set()
        return current if self._host.can_commit() and not is_node_paused else None

    async def _wait_next_window(self) -> int | None:
        """Return the end of a committed window with further records; None to end the round."""
        backlog, done, slot = self._backlog, self._backlog.done, self._slot
        self.changed_at = self._clock()
        has_waited = has_slice = False
        if self.changed_at >= self._began_at + _STANDS_FOR:
            self._phase = NEXT_PHASE[self._phase]["expire"]
        while self._phase is Phase.ROLLING and self._goes_on_with() is not None:
            window = self._stored.committed_window()
            if window > done and not has_slice and self._share.is_spent:
                await self._share.wait()
                has_slice = True
            elif window > done and has_waited:
                # The commit shows that this node has the row, unless the process has paused since.
                return window if may_still_begin(self._host, "turn") and slot.take_back() else None
            elif window > done:
                await trio.lowlevel.checkpoint()  # gives the task its new context
            elif backlog.last_committed > done:  # a backlog, which no append has passed on
                await self._reminders.commit()
            else:
                slot.lend()
                self._phase = NEXT_PHASE[self._phase]["stand"]
                await backlog.records.standing.park()
                self._phase = NEXT_PHASE[self._phase]["wake"]
            has_waited = True
        return None

    def end_standing(self) -> None:
        """Let a round that stands look whether it may go on."""
        self._backlog.records.standing.unpark_all()

    def on_tick(self) -> bool:
        """End a round that stands in vain, or commit for a slow one. Return whether it needs a further tick."""
        is_standing = self._phase is Phase.STANDING
        if not (self._stored.in_hand or is_standing):
            return True
        self._phase = NEXT_PHASE[self._phase]["expire"]
        if is_standing:
            self.end_standing()
        elif (current := self._stored.find()) is not None:
            # Commit the finished records, and that no record behind the one in hand has begun.
            self._stored.narrow(current)
            start_clean(self._host.table.context.nursery, self._commit_for_slow, name="swimring slow consumer")
        return False

    async def _commit_for_slow(self) -> None:
        if self._phase is not Phase.ENDED:
            with suppress(SwimringError):
                await self._reminders.commit()

    @override
    def _before_storing(self, state: bytes) -> None:
        self._record_change_in(state)
        self._backlog.follow_deletions()
        if self._phase is Phase.ENDED:
            return
        if (current := self._stored.find()) is not None:
            self._stored.note(current, moves_window=self._phase is not Phase.LAST and self._host.can_commit())
        elif self._accessor is not None:
            self._cancel_for_deletion()

    # ------------------------------------------------------------------------------------------- cancelling the handler

    def note_deletion(self, by: object, *, drop_messages: bool) -> None:
        """Note that the current task deletes the key through the accessor ``by``. Only its commit cancels."""
        self._has_asked_for_deletion = by is self._accessor or self._own_calls.have_led_here
        self._deletion_drops_messages = drop_messages

    def _cancel_for_deletion(self) -> None:
        """Keep the handler from passing on the data of a deleted key, unless it has asked for the deletion."""
        if not (self._stored.in_hand or self._deletion_drops_messages):
            return  # behind ``finish()``, a plain deletion only tidies up, and nothing would repeat the handler's rest
        self._accessor = None
        if self._has_asked_for_deletion:
            return
        log_deletion(self._stored.describe_in_hand())
        self._window_calls.cancel(
            with_code(ErrorCode.PLANNED_END, OwnershipLost("the key was deleted while its consumer ran"))
        )

    @override
    def release_for_move(self) -> None:
        super().release_for_move()
        self._own_calls.begin_move()

    def _cancel_for_move(self) -> None:
        self._window_calls.cancel(self._host.lost())

    # ---------------------------------------------------------------------------------------------- one record or batch

    async def _run_handler_for(self, batch: list[Waiting], handle: _Handle) -> None:
        backlog, stored = self._backlog, self._stored
        current = stored.take_in_hand(batch)
        self._has_changed = False
        self._once.begin_record()
        with noting_drawn() as drawn:
            values = [backlog.load(record) for record in batch]
        if drawn:  # a new field of the type has a factory, which would give another value in each attempt
            await self._writes.replace_in_hand([backlog.with_drawn_fields(record) for record in batch])
            await self._working.wait_committed()
            if not self._may_begin():
                raise Later(0)
            values = [backlog.load(record) for record in stored.in_hand]
        if backlog.links:
            backlog.link_span_to(batch)
        accessor = ConsumerAccessor(self._host, backlog, stored, self._watching_progress)
        finish = accessor.finish_batch_instead if backlog.consumer.takes_batches else accessor.finish
        ids = [backlog.id_of(record) for record in batch]
        due = [
            DueRecord(record.id, value, current.failures + 1, id_.hex(), finish)
            for record, value, id_ in zip(batch, values, ids, strict=True)
        ]
        calls = self._calls = self._calls_for(current, ids[0])
        calls.on_any_call, calls.before_effect = self._own_calls.note, self._once.before_call
        self._accessor = accessor
        try:
            with calls:
                argument = DueBatch(due, accessor.finish) if backlog.consumer.takes_batches else due[0]
                await handle(argument, self._host.make_own(accessor))
        finally:
            self._accessor = None
            accessor.end()
        if stored.in_hand:
            await self._writes.move_cursor(stored.last_in_hand)
        self._calls = None
        if self._once.needs_commit_behind and self._working.log.is_pending:
            await self._working.wait_committed()

    # ----------------------------------------------------------------------------------------- the calls of the handler

    def _calls_for(self, current: StoredReminder, first_id: bytes) -> ReminderCalls:
        """Return the calls of the handler: see `TimerAttempt._open_calls`."""
        progress, is_batch = progress_of(current) or Progress(), self._backlog.consumer.takes_batches
        if is_batch:  # the ids must not change if a record is deleted
            facts = [*self._working.lease.state_key, current.token, self._backlog.done]
            token = hashlib.blake2b(encode(facts), digest_size=CALLER_ID_SIZE).digest()
        else:
            token = first_id[:CALLER_ID_SIZE]
        is_first = not (progress.is_in_doubt or current.failures or current.notes)
        return ReminderCalls(
            token,
            age=None if is_first or current.began is None else max(0.0, self._clock() - current.began),
            notes=current.notes,
            are_complete=not progress.is_in_doubt,
            is_sole=self._host.is_sole_owner,
            had_changed=current.has_changed,
            has_changed=self._record_working_change,
            on_ambiguous=self._warn_of_ambiguous_call,
            on_call=self._on_call,
            is_batch=is_batch,
        )

    def _on_call(self, call: OutgoingCall) -> None:
        self._note_call(call)
        self._once.note_call()

    @asynccontextmanager
    async def _watching_progress(self, block: AbstractAsyncContextManager[None]) -> AsyncIterator[None]:
        """Run a block of ``own.turn()``. If that of a batch changes the key, a retry may go on with other records.

        One record is one piece of work, so an equal call in its retry is a repetition, whatever a block has logged.
        """
        async with block:
            has_batch = self._backlog.consumer.takes_batches and bool(self._stored.in_hand)
            if not has_batch or self._state_before is not None:
                yield
                return
            self._state_before = StateBefore(self._working)
            try:
                yield
            finally:
                self._record_working_change()
                self._state_before = None

    # --------------------------------------------------------------------------------------------- the end of the round

    def _end(self, error: BaseException | None) -> None:
        """Write the end of the round. An ``error`` that follows a finished record is no failure of the next one."""
        current = self._stored.find()
        if current is None:
            return
        self._phase = Phase.ENDED
        pause = None if error is None else _pause_in(error)
        has_record_or_read_failed = bool(self._stored.in_hand) or not self._backlog.has_read
        if error is not None and pause is None and has_record_or_read_failed:
            self._record_failure(current, self._calls, error=error)
        elif error is not None and self._stored.in_hand:
            self._put_off(current, error, pause=pause or 0.0)
        else:
            self._stored.go_on(current, pause=pause or 0.0)
        self._calls = None
        self._stored.replace_in_hand([])
        self._working.lease.backend.note_reminder(self._working.lease, self._backlog.name, runs=False)
        self._working.log.write_reminders()

    def _put_off(self, current: StoredReminder, later: BaseException, *, pause: float) -> None:
        notes, report = current.notes, ""
        if self._calls is not None:
            notes = self._notes_of(self._calls, current)
            if (call := self._calls.answered_before) is not None:
                progress = progress_of(current) or Progress()
                report = report_old_answer(self._stored.describe_in_hand(), progress, call, later)
        self._stored.put_off(current, pause=pause, notes=notes, report=report)

    async def _end_after_cut(self, raised: BaseException) -> None:
        # A move or a restart has stored its own end. Else ``call_lifetime`` is over, and the node has not died.
        if self._phase is not Phase.ENDED and self._host.can_commit() and self._stored.find() is not None:
            with trio.move_on_after(CUT_COMMITS_WITHIN, shield=True), suppress(OwnershipLost, Overloaded):
                self._end(failure_in_task(raised)[0] or TimeoutError("the handler has outlasted call_lifetime"))
                await self._working.wait_committed()

    @override
    def _record_failure(
        self,
        current: StoredReminder,
        calls: ReminderCalls | None,
        *,
        stretch: float = 1.0,
        error: BaseException | None = None,
    ) -> None:
        self._phase = Phase.ENDED
        call, name = calls and calls.undecidable, self._backlog.name
        if call and self._stored.in_hand and self._warnings.admit(self._clock(), (self._host.state_key, name)):
            log_undecidable(self._stored.describe_in_hand(), self._host, name, call)
        current = self._stored.note(current)
        notes = current.notes if calls is None else self._notes_of(calls, current)
        self._stored.fail(current, self._failed(current, stretch=stretch, error=error), notes=notes)

    @override
    def fail_for_restart(self) -> None:
        """As `Attempt.fail_for_restart`, unless the handler has finished its record."""
        if self._stored.in_hand:
            super().fail_for_restart()

    @override
    def _remove(self, *, has_written: bool) -> bool:
        return has_written  # `_end` has removed the reminder, or left it for the next round


def _pause_in(error: BaseException) -> float | None:
    """Return the longest pause if ``error`` is `Later`, or a group of nothing else."""
    if isinstance(error, BaseExceptionGroup):
        pauses = [_pause_in(member) for member in error.exceptions]
        return None if None in pauses else max(pause or 0.0 for pause in pauses)
    return error.after if isinstance(error, Later) else None
