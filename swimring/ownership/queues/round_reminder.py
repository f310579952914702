"""What the reminder of a queue stores while a round runs, and at its end.

The reminder is all that the next round knows of this one. Its data is a `Progress`, and its states are these:

    state      `Progress`                         stored by                   the next round
    none       the key has no such reminder       `go_on`, with no record     begins with an append
    armed      is_open, with a new window         the append, or `go_on`      begins without a commit of its own
    open       is_open                            `begin_round`, `note`       follows a crash: the window is in doubt
    closed     a window, but not is_open          `fail`, `put_off`           repeats the record that was in hand
    deferred   is_deferred, and a later due time  `put_off`, `go_on`          begins at that time

Invariant: the failures and the notes of the reminder belong to the records from ``first_tried`` to ``last_tried``, and
end in the write that moves the cursor past these.

A record without such a *history* is the common case. The reminder then learns of it only when a commit comes: see
`RoundReminder.note`.
"""

from collections.abc import Callable
from typing import Final

from swimring._internal.value_class import replace
from swimring.errors import OwnershipLost
from swimring.ownership.group_commit.open_state import OpenState
from swimring.ownership.reminders.open_key import NextReminders, draw_chance
from swimring.state import Reminders, StoredReminder
from swimring.state.consumers import Progress, progress_of, with_window, without_attempts

from .backlog import Backlog, Waiting
from .pauses import has_own_time
from .wake_ups import next_window

_READ_AGAIN_AFTER: Final = 5.0
"""Seconds after a failed read of the window. That adds no failure, so the pauses of ``retry=`` would never grow."""
_JITTER: Final = 0.2
"""The greatest part by which the pause after a failure grows, so that queues which fail together retry apart."""
_LEAST_PAUSES: Final = 0.0, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.0
"""Seconds for a `Later` without a pause, by how often its record was put off before. It would spin otherwise."""


def progress_in(reminder: StoredReminder, backlog: Backlog) -> Progress:
    """Return the data of a queue's reminder, with the cursor and the last id of the last write."""
    stored = progress_of(reminder) or Progress()
    return Progress(backlog.done, backlog.last, *stored[2:])


def begin_round(due: StoredReminder, backlog: Backlog, *, is_armed: bool, now: float) -> StoredReminder:
    """Return a queue's reminder with an open window, and with the count of the round that begins."""
    progress = progress_in(due, backlog)
    if is_armed:
        due = due.release()  # the commit that has armed it has counted this round already
    elif progress.window <= progress.done:
        due = with_window(due, progress, backlog.records.new_token(), size=backlog.consumer.window, now=now)
    else:
        is_in_doubt = progress.is_in_doubt or progress.is_open
        if not is_in_doubt:
            due, progress = due.with_age_renewed(now=now), progress._replace(is_exact=True)
        due = replace(due, data=progress._replace(is_open=True, is_in_doubt=is_in_doubt, is_deferred=False).to_data())
    return due.begin(now=now if due.began is None else due.began)


class RoundReminder:
    """The reminder of a queue during one round, and the records that its handler has in hand."""

    def __init__(
        self, begun: StoredReminder, working: OpenState, backlog: Backlog, *, clock: Callable[[], float]
    ) -> None:
        """``begun`` is the result of `begin_round`."""
        self._begun = begun
        self._working = working
        self._reminders = NextReminders(working)
        self._found: StoredReminder | None = None
        self._found_in: Reminders = ()
        """The last result of `find`, which each record needs several times, and the reminders of that search."""
        self._backlog = backlog
        self._clock = clock
        self.in_hand: list[Waiting] = []
        """The record or batch that the handler has, until it is finished."""
        self._took_at = clock()
        self._appended_at = 0
        """When the handler got the last records that were in hand, and when the first of them was appended."""
        self._is_unnoted = False
        """Whether the reminder lacks which records are in hand, because these have no history."""

    def find(self) -> StoredReminder | None:
        """Return the reminder for the next commit; None if the key was deleted. A deferral changes only its time."""
        if self._found_in is not self._working.log.reminders:
            found, self._found_in = self._reminders.find(self._begun), self._working.log.reminders
            self._found = found if found is not None and found.token == self._begun.token else None
        return self._found

    def current(self) -> StoredReminder:
        """Return as `find`, but raise `OwnershipLost` if the key was deleted."""
        if (current := self.find()) is None:
            raise OwnershipLost("the key was deleted while its consumer ran", key=self._working.key)
        return current

    def is_rescheduled(self, current: StoredReminder) -> bool:
        """Return whether a handler of the key has deferred or paused the queue during the round."""
        return current.due != self._begun.due

    def committed_window(self) -> int:
        """Return the last id that the handler may get, by the last commit."""
        stored = self._working.log.copy
        assert stored is not None
        for reminder in stored.reminders:
            if reminder.token == self._begun.token:
                return (progress_of(reminder) or Progress()).window
        return 0

    @property
    def last_in_hand(self) -> int:
        """The id of the last record that the handler has; 0 without one."""
        return self.in_hand[-1].id if self.in_hand else 0

    def describe_in_hand(self) -> str:
        """Name the records that the handler has, for the log. Behind ``finish()``, name only their queue."""
        queue = f"{self._backlog.name} in key {self._working.key!r} of {self._working.owned.service}"
        if not self.in_hand:
            return queue
        first, last = self.in_hand[0].id, self.last_in_hand
        records = f"record {first}" if first == last else f"records {first} to {last}"
        return f"{records} of {queue}"

    # ---------------------------------------------------------------------------------------------- one record or batch

    def take_in_hand(self, batch: list[Waiting]) -> StoredReminder:
        """Note which records the handler gets, and return the reminder with their history."""
        current = self.current()
        self.in_hand = batch
        self._appended_at, self._took_at = batch[0].stamp.written, self._clock()
        stored = progress_of(current) or Progress()
        has_failed = current.failures or current.notes or current.has_changed or current.error or stored.put_off
        was_cut_off = current.lost > 1 or stored.is_in_doubt
        self._is_unnoted = not (has_failed or was_cut_off)
        if self._is_unnoted:
            return current
        progress = progress_in(current, self._backlog)
        if 0 < progress.last_tried < batch[0].id:  # what has failed was deleted or dropped
            current = self._without_history(current)
            progress = progress_in(current, self._backlog)
        since = self._appended_at or progress.since
        progress = progress._replace(since=since, first_tried=batch[0].id, last_tried=batch[-1].id)
        error = current.error if current.failures or progress.has_old_answer else ""
        current = replace(current, data=progress.to_data(), error=error)
        self._reminders.update(current)
        return current

    def replace_in_hand(self, records: list[Waiting]) -> None:
        """Take the same records with other values, or none at the end of the round. Their history stays."""
        self.in_hand = records

    def note_finished(self) -> None:
        """Let the write that has just moved the cursor end the history of the records in hand."""
        self.in_hand = []
        current = self.find()
        if current is not None and (current.has_changed or not self._is_unnoted):
            self._reminders.update(self._without_history(current))

    def _without_history(self, current: StoredReminder) -> StoredReminder:
        old = progress_in(current, self._backlog)
        is_in_doubt = old.is_in_doubt and not old.is_exact
        progress = old._replace(is_in_doubt=is_in_doubt, first_tried=0, last_tried=0, put_off=0, has_old_answer=False)
        return replace(
            without_attempts(current),
            data=progress.to_data(),
            attempt=self._begun.attempt,
            lost=min(current.lost, 1),
            began=current.began if is_in_doubt else self._clock(),
        )

    # ---------------------------------------------------------------------------------------------------------- commits

    def note(self, current: StoredReminder, *, moves_window: bool = False) -> StoredReminder:
        """Give the reminder the cursor and the records in hand, and perhaps the next window. Return it."""
        old = progress_of(current) or Progress()
        backlog = self._backlog
        done, last = backlog.done, backlog.last
        was_empty = old.last <= done < last
        since = backlog.records.wall_ms() if was_empty else max(self._appended_at, old.since)
        # A deferral that a transaction has planned is a copy of an earlier reminder, and may have an earlier window.
        window = max(old.window, self.last_in_hand)
        is_amid_batch = backlog.consumer.takes_batches and done < window
        if moves_window and not is_amid_batch:
            window = max(window, min(last, done + backlog.consumer.window))
        progress = old._replace(done=done, last=last, since=since, window=window, is_open=True)
        began = current.began
        if self._is_unnoted:
            first_in_hand = self.in_hand[0].id if self.in_hand else 0
            progress = progress._replace(first_tried=first_in_hand, last_tried=self.last_in_hand)
            began = self._took_at if self.in_hand else self._clock()
        if progress != old:
            current = replace(current, data=progress.to_data(), began=began)
            self._reminders.update(current)
        return current

    def narrow(self, current: StoredReminder) -> None:
        """Let the window end with the records in hand, so that a crash puts no later record in doubt."""
        self._reminders.update(replace(current, data=self._narrowed(current).to_data()))

    def _narrowed(self, current: StoredReminder) -> Progress:
        progress = progress_in(current, self._backlog)
        if progress.is_in_doubt or not self.in_hand:
            return progress
        return progress._replace(window=self.last_in_hand)

    # --------------------------------------------------------------------------------------------- the end of the round

    def go_on(self, current: StoredReminder, *, pause: float) -> None:
        """End the round with no record in hand. The next begins after ``pause``."""
        now = self._clock()
        due = now + pause if has_own_time(current, self._begun) else current.due
        progress = progress_in(current, self._backlog)
        has_doubt_left = progress.is_in_doubt and progress.done < progress.window
        has_history_left = progress.done < progress.last_tried  # a pause has come before the repetition
        if has_doubt_left or has_history_left:
            data = progress._replace(is_open=False, is_deferred=due > now).to_data()
            self._reminders.update(replace(current, data=data, due=due, lost=0))
        elif due > now:
            data = Progress(*progress[:3], is_deferred=True).to_data()
            self._reminders.update(StoredReminder(name=current.name, data=data, token=current.token, due=due))
        elif progress.waiting:
            self._reminders.update(
                next_window(self._working.lease, current, progress, size=self._backlog.consumer.window)
            )
        else:
            self._reminders.remove(current)
            self._backlog.records.log.forget_recent()

    def put_off(self, current: StoredReminder, *, pause: float, notes: bytes, report: str) -> None:
        """End the round with a `Later` for the records in hand. ``report`` is stored as the queue's error."""
        current = self.note(current)
        old = progress_in(current, self._backlog)
        progress = self._narrowed(current)._replace(put_off=old.put_off + 1, has_old_answer=bool(report))
        now = self._clock()
        if has_own_time(current, self._begun):
            due = now + (pause or _LEAST_PAUSES[min(old.put_off, len(_LEAST_PAUSES) - 1)])
            is_deferred = pause > 0
        else:
            due, is_deferred = current.due, current.due > now
        error = report or ("" if old.has_old_answer else current.error)
        data = progress._replace(is_open=False, is_deferred=is_deferred).to_data()
        self._reminders.update(replace(current, data=data, due=due, lost=0, notes=notes, error=error))

    def fail(self, current: StoredReminder, failed: StoredReminder, *, notes: bytes) -> None:
        """End the round with ``failed``, which is the result of `note` with one more failure."""
        retry = self._backlog.consumer.retry
        now = self._clock()
        pause = failed.due - now
        if not self.in_hand:
            pause = _READ_AGAIN_AFTER
        elif retry:
            pause = retry[min(current.failures, len(retry) - 1)]
        pause *= 1 + _JITTER * draw_chance(self._working)
        is_deferred = not has_own_time(current, self._begun)
        due = current.due if is_deferred else now + pause
        # If the storage has not returned the window, that is no attempt of its first record.
        failures = failed.failures if self.in_hand else current.failures
        data = self._narrowed(current)._replace(is_open=False, is_deferred=is_deferred, has_old_answer=False).to_data()
        self._reminders.update(replace(failed, due=due, failures=failures, data=data, notes=notes))
