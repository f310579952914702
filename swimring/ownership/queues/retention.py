"""Retention: ``keep=`` hides a record when its time is over, and a reminder of its key removes it a little later.

A record stores when its time *began*, in its `Stamp`, and never when it ends. So the ``keep=`` of the running program
decides for all records, whatever was declared when they were written. The sweep of the database knows no program, which
is why the key removes them itself.

Invariant: a key with a record whose time has begun has the reminder `KEEP` for those records. That reads them, one
portion in each turn. It removes the expired ones, and stamps those from before the first ``keep=``.

A queue with ``keep=0`` needs no stamps, which would write each value a second time. Its cursor hides what is finished.
The key notes the cursor with the time, and `STAYS_FOR` later it removes all records up to there:

    0 s      record 1 is finished          `PASSED` = 1
    300 s    the cursor is at 900          removes record 1. `PASSED` = 900
    600 s                                  removes the records 2 to 900
"""

import math
from typing import Any, Final

from swimring.service import KeyState, Reminder
from swimring.service.keys.records import RecordAccessor, Records, is_behind_cursor, kept_from
from swimring.state import KEEP, Point, RecordId, Span, place_of, read_place, span_of
from swimring.state.consumers import DONE, KEPT, PASSED, PASSED_AT, REMOVED
from swimring.state.stamps import stamp_of, with_stamp, without_stamp

STAYS_FOR: Final = 300.0
"""Seconds for which a row stays at least. An export needs the records that were waiting when it read the state."""
_PASSES: Final = 16
"""How often the records of a key are read within their time, at most. So a row outlasts it by up to a sixteenth."""
_LEAST_PAUSE: Final = 60.0
_AT_ONCE: Final = 1_000
_BYTES_AT_ONCE: Final = 1024 * 1024
"""Of the records that one turn stamps."""

type _Outcome = tuple[bytes | None, float]
"""The last place of a portion, if the pass goes on behind it; and the seconds until the next pass is needed."""


def stays_for(keep: float) -> float:
    """Return the seconds from the beginning of a record's time until its row is removed."""
    return max(keep, STAYS_FOR)


async def remove_expired(own: KeyState[Any], reminder: Reminder[bytes | None]) -> None:
    """Go on with the pass over one kind of records. The data of the reminder is the last place that it has covered."""
    name = reminder.id
    declared = own.owned.record_kinds.get(name)
    records, _ = own.open_records()
    if declared is None or declared.keep is None or declared.keep == math.inf:
        records.note_unkept(name)
        return
    if declared.keep == 0 and declared.consumer is not None:
        edge, next_in = await _remove_passed(name, records, behind=reminder.data)
    else:
        edge, next_in = await _remove_stamped(declared, records, behind=reminder.data)
    if edge is not None:
        await own.remind(KEEP, id=name, after=0, data=edge, ends_attempt=True)
        return
    if not records.visible.last_ids.get(KEPT + name):
        records.log.count_to(KEPT + name, 1)
    if next_in < math.inf:
        pause = max(_LEAST_PAUSE, declared.keep / _PASSES, next_in)
        await own.remind(KEEP, id=name, after=pause, ends_attempt=True)


def _portion(name: str, *, up_to: int | None, behind: bytes | None, limit: int) -> Span:
    span = span_of(name, before=None if up_to is None else up_to + 1, limit=limit)
    return span if behind is None else span.behind(behind, limit=limit)


# --------------------------------------------------------------------------------------------------- by their stamps


async def _remove_stamped(declared: Records[Any], records: RecordAccessor, *, behind: bytes | None) -> _Outcome:
    assert declared.keep is not None
    name = declared.name
    cursor = None if declared.consumer is None else records.visible.last_ids.get(DONE + name, 0)
    span = _portion(name, up_to=cursor, behind=behind, limit=_AT_ONCE)
    items, edge = await records.read(name, span, lambda: records.visible)
    is_ordered = _do_times_rise(declared, records.visible)
    next_in, size = math.inf, 0
    for place, stored in items:
        next_in = min(next_in, _visit(declared, records, read_place(place)[1], stored))
        size += len(stored)
        if is_ordered and next_in < math.inf:  # no later record has expired
            return None, next_in
        if size >= _BYTES_AT_ONCE:
            return place, next_in
    if behind is not None:  # the earlier portions may have records left, or new ones
        return edge, 0.0
    if cursor is not None and cursor < records.visible.last_ids.get(DONE + name, 0):  # it has moved during the read
        next_in = min(next_in, stays_for(declared.keep))
    return edge, next_in


def _do_times_rise(declared: Records[Any], point: Point) -> bool:
    """Return whether all records have their stamps, and the times of these rise with the ids."""
    name, counters = declared.name, point.last_ids
    has_puts = declared.consumer is None and point.rewrites > 0
    has_passed = counters.get(PASSED + name, 0) > counters.get(REMOVED + name, 0)  # under an earlier ``keep=0``
    return bool(counters.get(KEPT + name)) and not (has_puts or has_passed)


def _visit(declared: Records[Any], records: RecordAccessor, id_: RecordId, stored: bytes) -> float:
    """Remove or stamp a record if that is due. Return the seconds until it needs the next visit."""
    assert declared.keep is not None
    name, counters, now = declared.name, records.visible.last_ids, records.wall_ms()
    has_had_consumer = DONE + name in counters
    began = kept_from(declared, id_, stored, counters)
    if began is None:
        if has_had_consumer and is_behind_cursor(declared, id_, counters):
            return math.inf  # it waits for a consumer that a deploy has removed
        stamp = stamp_of(stored) or records.new_stamp()
        records.log.tend(name, id_, with_stamp(stamp._replace(kept_from=now), without_stamp(stored)))
        return stays_for(declared.keep)
    if (left := began + stays_for(declared.keep) - now / 1000) > 0:
        return left
    records.log.tend(name, id_, None)
    if declared.consumer is not None and int(id_) > counters.get(REMOVED + name, 0):
        records.log.count_to(REMOVED + name, int(id_))
    return math.inf


# ----------------------------------------------------------------------------------------------------- by the cursor


def note_passed(records: RecordAccessor, name: str, cursor: int) -> None:
    """Let the next removal of a queue with ``keep=0`` reach up to ``cursor``, unless one is noted already."""
    counters = records.log.last.last_ids
    if counters.get(PASSED + name, 0) <= counters.get(REMOVED + name, 0) < cursor:
        records.log.count_to(PASSED + name, cursor)
        records.log.count_to(PASSED_AT + name, records.wall_ms())


async def _remove_passed(name: str, records: RecordAccessor, *, behind: bytes | None) -> _Outcome:
    counters = records.visible.last_ids
    passed = counters.get(PASSED + name, 0)
    left = (counters.get(PASSED_AT + name, 0) - records.wall_ms()) / 1000 + STAYS_FOR
    if left > 0:
        return None, min(left, STAYS_FOR)
    # Ids follow each other, so one record shows where a portion begins. The values of the others need no read.
    span = _portion(name, up_to=passed, behind=behind, limit=1)
    items, edge = await records.read(name, span, lambda: records.visible)
    if not items and edge is not None:
        return edge, math.inf
    first = int(read_place(items[0][0])[1]) if items else passed + 1
    last = min(passed, first + _AT_ONCE - 1)
    for number in range(first, last + 1):
        records.log.tend(name, number, None)
    if last > counters.get(REMOVED + name, 0):
        records.log.count_to(REMOVED + name, last)
    if last < passed:
        return place_of(name, last), math.inf
    counters = records.visible.last_ids
    note_passed(records, name, cursor := counters.get(DONE + name, 0))
    return None, STAYS_FOR if cursor > counters.get(REMOVED + name, 0) else math.inf
