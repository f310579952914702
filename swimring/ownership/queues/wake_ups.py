"""The *wake-ups* of a key: the reminder of each consumer with waiting records, and those that remove expired records.

Each commit derives them from the records that it stores. So no handler can forget one, and no rollback has to undo one.
"""

import math
from collections.abc import Mapping
from typing import Any, Final, override

from swimring._internal.value_class import replace
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.stored_work import KeyWork
from swimring.ownership.group_commit.hand_off import hand_off_reminders
from swimring.ownership.leases.lease import Lease
from swimring.ownership.leases.open_records import OpenRecords
from swimring.ownership.leases.states import State
from swimring.service import OwnedKeys, Records
from swimring.state import KEEP, Reminders, Span, StoredReminder, place_of
from swimring.state.consumers import DONE, KEPT, PAUSES, Progress, progress_of, with_window

from .pauses import paused, resumed
from .retention import stays_for


class Armed(KeyWork[Activation]):
    """The consumers of one open key whose stored window is open, although no round has begun it: see `next_window`."""

    __slots__ = ("names",)

    def __init__(self, host: Activation) -> None:
        super().__init__(host)
        self.names: Final[set[str]] = set()

    @override
    def prepare_move(self) -> None:
        """Disarm the queues that wait for a slot. The next owner would take their open windows for a crash."""
        if self.names:
            key = self._host
            key.log.set_reminders(tuple([disarmed(key.lease, reminder) for reminder in key.log.reminders]))
            hand_off_reminders(key.working)


def with_wake_ups(lease: Lease, owned: OwnedKeys[Any], reminders: Reminders) -> Reminders:
    """Return the reminders to commit with the records of the last write."""
    records = lease.records
    if records is None:
        return reminders
    counters = records.log.written.last_ids
    for name, declared in owned.record_kinds.items():
        if name not in counters:
            continue
        if declared.consumer is not None:
            old = _find(reminders, name, "")
            new = _for_consumer(lease, records, name, old, size=declared.consumer.window)
            if PAUSES + name in counters:
                new = _for_pause(lease, records, name, new)
            reminders = _put(reminders, old, new)
        if declared.keep is not None and declared.keep < math.inf:
            old = _find(reminders, KEEP, name)
            reminders = _put(reminders, old, _for_retention(records, declared, old))
    return reminders


def lacks_wake_ups(owned: OwnedKeys[Any], counters: Mapping[str, int], reminders: Reminders) -> bool:
    """Return whether the last save of a key was without a consumer of this program, or with a longer ``keep``.

    The times of ``reminders`` count from that save.
    """
    for name in owned.record_kinds.keys() & counters.keys():
        declared = owned.record_kinds[name]
        has_waiting = declared.consumer is not None and counters[name] > counters.get(DONE + name, 0)
        if has_waiting and _find(reminders, name, "") is None:
            return True
        if declared.keep is not None and declared.keep < math.inf:
            old = _find(reminders, KEEP, name)
            if not counters.get(KEPT + name) if old is None else _is_late(old, declared.keep, now=0.0):
                return True
    return False


def next_window(lease: Lease, reminder: StoredReminder, progress: Progress, *, size: int) -> StoredReminder:
    """Return a consumer's reminder that is due at once, for ``size`` ids that have had no attempt.

    If this node is going to run it, it is *armed*: the commit that stores it counts its attempt as lost and reserves
    the row, so the handler can begin without a further one.
    """
    records = lease.records
    assert records is not None
    now = records.context.boot_time()
    armed = with_window(reminder, progress, records.new_token(), size=size, now=now)
    armed = replace(armed, due=now, lost=1, is_parked=False)
    key = lease.holder  # an operator's command holds a lease too, and runs no consumer
    may_begin = lease.state is State.OPEN and not records.context.reminders_paused.value
    if not isinstance(key, Activation) or not may_begin or key.table.context.queues_held.is_set():
        return replace(armed, lost=0, began=None, data=Progress(*progress[:3]).to_data())
    key.work(Armed).names.add(reminder.name)
    records.log.keep_recent()  # the round then needs no query for the records that were just appended
    return armed


def disarmed(lease: Lease, reminder: StoredReminder) -> StoredReminder:
    """Return a consumer's reminder that is about to get another due time. Nothing of an armed window has begun."""
    key, progress = lease.holder, progress_of(reminder) or Progress()
    if not (progress.is_open and isinstance(key, Activation) and reminder.name in key.work(Armed).names):
        return reminder
    return replace(reminder.release(), began=None, data=Progress(*progress[:3]).to_data())


async def has_record(lease: Lease, name: str, number: int) -> bool:
    """Return whether the key of an operator's ``lease`` has that record. A range of waiting ids may have gaps."""
    records = lease.records
    if records is None:
        return False
    place = place_of(name, number)
    found, _ = await records.read(name, Span(first=place, end=place + b"\0", limit=1), lambda: records.visible)
    return bool(found)


def _for_consumer(
    lease: Lease, records: OpenRecords, name: str, old: StoredReminder | None, *, size: int
) -> StoredReminder | None:
    counters = records.log.written.last_ids
    done, last = counters.get(DONE + name, 0), counters[name]
    if old is None:
        if last <= done:
            return None
        progress = Progress(done, last, records.wall_ms())
        return next_window(lease, StoredReminder(name=name, due=0.0), progress, size=size)
    progress = progress_of(old) or Progress()
    if (progress.done, progress.last) == (done, last):
        return old
    since = progress.since if progress.waiting else records.wall_ms()
    return replace(old, data=progress._replace(done=done, last=last, since=since).to_data())


def _for_pause(lease: Lease, records: OpenRecords, name: str, old: StoredReminder | None) -> StoredReminder | None:
    counters, now = records.log.written.last_ids, records.context.boot_time()
    if counters[PAUSES + name] % 2 == 0:
        return old and resumed(old, now=now)
    if old is None:
        empty = Progress(counters.get(DONE + name, 0), counters[name])
        old = StoredReminder(name=name, data=empty.to_data(), token=records.new_token(), due=now)
    return paused(disarmed(lease, old), now=now)


def _for_retention(records: OpenRecords, declared: Records[Any], old: StoredReminder | None) -> StoredReminder | None:
    assert declared.keep is not None
    name, now = declared.name, records.context.boot_time()
    has_new = name in records.newly_kept
    if not records.log.has_changes:  # else a later commit has the new record
        records.newly_kept.discard(name)
    if old is not None:
        return replace(old, due=now) if _is_late(old, declared.keep, now=now) else old
    has_unstamped = not records.log.written.last_ids.get(KEPT + name)
    if not (has_new or has_unstamped):
        return None
    due = now if has_unstamped else now + stays_for(declared.keep)
    return StoredReminder(name=KEEP, id=name, token=records.new_token(), due=due)


def _is_late(removal: StoredReminder, keep: float, *, now: float) -> bool:
    """Return whether a deploy has lowered ``keep`` since the reminder was set. A second allows for other clocks."""
    return not removal.failures and not removal.is_parked and removal.due > now + stays_for(keep) + 1


def _find(reminders: Reminders, name: str, id_: str) -> StoredReminder | None:
    for reminder in reminders:
        if reminder.name == name and reminder.id == id_:
            return reminder
    return None


def _put(reminders: Reminders, old: StoredReminder | None, new: StoredReminder | None) -> Reminders:
    if new is old or new is None:
        return reminders
    return (*reminders, new) if old is None else tuple([new if each is old else each for each in reminders])
