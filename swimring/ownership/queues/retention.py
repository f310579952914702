"""Retention: ``keep=`` hides a record when its time is over, and a reminder of its key removes it a little later.

A record stores when its time *began*, in its `Stamp`, and never when it ends. So the ``keep=`` of the running program
decides for all records, whatever was declared when they were written. The sweep of the database knows no program, which
is why the key removes them itself.

Invariant: a key with a record whose time has begun has the reminder `KEEP` for those records. That reads all of them,
one portion in each turn. It removes the expired ones, and stamps those from before the first ``keep=``.
"""

import math
from typing import Any, Final

from swimring.service import KeyState, Reminder
from swimring.service.keys.records import RecordAccessor, Records, is_behind_cursor, kept_from
from swimring.state import KEEP, RecordId, read_place, span_of
from swimring.state.consumers import DONE, KEPT, REMOVED, REMOVED_AT, SHARES_STAMP_FOR
from swimring.state.stamps import stamp_of, with_stamp, without_stamp

STAYS_FOR: Final = 300.0
"""Seconds for which a row stays at least. An export needs the records that were waiting when it read the state."""
_PASSES: Final = 16
"""How often the records of a key are read within their time, at most. So a row outlasts it by up to a sixteenth."""
_LEAST_PAUSE: Final = 60.0
_AT_ONCE: Final = 1_000
_BYTES_AT_ONCE: Final = 1024 * 1024
"""Of the records that one turn stamps."""


def stays_for(keep: float) -> float:
    """Return the seconds from the beginning of a record's time until its row is removed."""
    return max(keep, STAYS_FOR)


async def remove_expired(own: KeyState[Any], reminder: Reminder[bytes | None]) -> None:
    """Go on with the pass over one kind of records. The data of the reminder is the last place that it has read."""
    name = reminder.id
    declared = own.owned.record_kinds.get(name)
    records, _ = own.open_records()
    if declared is None or declared.keep in {None, math.inf}:
        records.note_unkept(name)
        return
    pause = max(_LEAST_PAUSE, declared.keep / _PASSES)
    if records.new_stamp() is None:
        await own.remind(KEEP, id=name, after=pause, ends_attempt=True)
        return
    before = None if declared.consumer is None else records.visible.last_ids.get(DONE + name, 0) + 1
    span = span_of(name, before=before, limit=_AT_ONCE)
    if reminder.data is not None:
        span = span.behind(reminder.data, limit=_AT_ONCE)
    items, edge = await records.read(name, span, lambda: records.visible)
    counters = records.visible.last_ids
    # Without a `put`, the times rise with the ids, so the first record whose time has not come ends the pass.
    is_ordered = counters.get(KEPT + name) and (declared.consumer is not None or not records.visible.rewrites)
    visitor = _Visitor(declared, records)
    next_in, size = math.inf, 0
    for place, stored in items:
        next_in = min(next_in, visitor.visit(read_place(place)[1], stored))
        size += len(stored)
        if is_ordered and next_in < math.inf and not visitor.has_stamped:
            edge = None
            break
        if size >= _BYTES_AT_ONCE:
            edge = place
            break
    visitor.end()
    if edge is not None:
        await own.remind(KEEP, id=name, after=0, data=edge, ends_attempt=True)
        return
    if not records.visible.last_ids.get(KEPT + name):
        records.log.count_to(KEPT + name, 1)
    if reminder.data is not None:  # the earlier portions may have records left, or new ones
        next_in = pause
    if next_in < math.inf:
        await own.remind(KEEP, id=name, after=max(pause, next_in), ends_attempt=True)


class _Visitor:
    """Removes or stamps the records of one portion, in their order."""

    def __init__(self, declared: Records[Any], records: RecordAccessor) -> None:
        self._declared, self._records = declared, records
        self._counters = counters = records.visible.last_ids
        self._now = records.wall_ms()
        self._previous = self._removed = (
            counters.get(REMOVED + declared.name, 0),
            counters.get(REMOVED_AT + declared.name, 0),
        )
        """The id and the time of the last finished record that was visited, and of the last one that was removed."""
        self.has_stamped = False

    def visit(self, id_: RecordId, stored: bytes) -> float:
        """Remove or stamp a record if that is due. Return the seconds until it needs the next visit."""
        declared, records, counters = self._declared, self._records, self._counters
        assert declared.keep is not None
        began = self._time_of(id_, stored)
        if began is None:
            if DONE + declared.name in counters and is_behind_cursor(declared, id_, counters):
                return math.inf  # it waits for a consumer that a deploy has removed
            if (stamp := stamp_of(stored) or records.new_stamp()) is not None:
                stamped = with_stamp(stamp._replace(kept_from=self._now), without_stamp(stored))
                records.log.tend(declared.name, id_, stamped)
            self.has_stamped = True
            return stays_for(declared.keep)
        if (left := began + stays_for(declared.keep) - self._now / 1000) > 0:
            return left
        records.log.tend(declared.name, id_, None)
        self._removed = max(self._removed, self._previous)
        return math.inf

    def _time_of(self, id_: RecordId, stored: bytes) -> float | None:
        """Return as `kept_from`. With ``keep=0``, a record may share the stamp of the one before it."""
        began = kept_from(self._declared, id_, stored, self._counters)
        if self._declared.consumer is None:
            return began
        number, time = self._previous
        if began is not None:
            self._previous = int(id_), round(began * 1000)
        elif time and id_ == number + 1 and self._declared.keep == 0 and self._counters.get(KEPT + self._declared.name):
            self._previous = number + 1, time
            return (time + SHARES_STAMP_FOR) / 1000
        return began

    def end(self) -> None:
        """Raise the counters of the last consumed record that was removed."""
        for counter, number in zip((REMOVED, REMOVED_AT), self._removed, strict=True):
            if number > self._counters.get(counter + self._declared.name, 0):
                self._records.log.count_to(counter + self._declared.name, number)
