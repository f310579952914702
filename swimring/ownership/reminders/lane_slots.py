"""The slots that the lanes of queues have in their bulkheads. The lanes themselves are in `../queues/lanes.py`.

A due queue gets its slot from the dispatcher, as a key does. If one is free, the save that makes the queue due takes it
at once. From then on, the lane reports to its `LaneSlot`:

    the lane   by                          its slot
    begins     `LaneSlots.begin`           is taken
    is busy    `LaneSlot.note_attempt`     may go to a waiting key after `SLOT_FOR`
    stands     `LaneSlot.lend`             is free, until `LaneSlot.take_back`
    ends       `LaneSlot.end`              is free, and the queue is scheduled again

Invariant: a queue has at most one `LaneSlot`, and is neither scheduled nor queued while it has one.
"""

import math
from collections.abc import Callable
from typing import Any, Final

import trio

from swimring.ownership.leases.context import Context
from swimring.service import OwnedKeys
from swimring.state import LaneKey, Reminders, ReminderSchedule, Scheduled, StateKey, StoredReminder

from .bulkhead import RETRY_PAUSE, SLOT_FOR, Bulkhead


class LaneSlot:
    """The place of a running lane in its bulkhead."""

    def __init__(self, slots: LaneSlots, lane: LaneKey, bulkhead: Bulkhead, begun_for: Reminders) -> None:
        self._slots = slots
        self.lane: Final = lane
        self.name: Final = lane.name
        self.bulkhead: Final = bulkhead
        self.begun_for: Final = begun_for
        """The queue's reminder when the lane began."""
        self.made_at = self.slot_ends = math.inf
        self.has_begun = False

    def note_attempt(self) -> None:
        """Note that a window begins."""
        self.has_begun = True
        self.made_at = trio.current_time()
        self.slot_ends = self.made_at + SLOT_FOR

    def lend(self) -> None:
        """Let others use the slot while the lane stands."""
        self.has_begun = False
        self.bulkhead.holders.discard(self.lane)
        if self.bulkhead.has_queue:
            self._slots.fill_slots(self.bulkhead)

    def take_back(self) -> bool:
        """Return whether the lane may run a further window. If others wait for a slot, they take turns."""
        bulkhead = self.bulkhead
        if bulkhead.has_queue or not (self.lane in bulkhead.holders or bulkhead.has_free_slot):
            return False
        bulkhead.holders.add(self.lane)
        return True

    def end(self, *, has_attempted: bool) -> None:
        """Schedule the queue again. A second call does nothing."""
        self._slots.end(self, has_attempted=has_attempted)


class LaneSlots:
    """Those of one node."""

    def __init__(
        self,
        context: Context,
        schedule: ReminderSchedule,
        *,
        declaration_of: Callable[[StateKey], OwnedKeys[Any] | None],
        bulkhead_of: Callable[[OwnedKeys[Any] | None], Bulkhead],
        fill_slots: Callable[[Bulkhead], None],
    ) -> None:
        """The three functions are the dispatcher's, since lanes share their bulkheads with its calls."""
        self._context = context
        self._schedule = schedule
        self._declaration_of = declaration_of
        self._bulkhead_of = bulkhead_of
        self.fill_slots: Final = fill_slots
        self._running: dict[Scheduled, LaneSlot] = {}
        self.start_lane: Callable[[OwnedKeys[Any], LaneSlot], None] = lambda _owned, _slot: None
        """Starts the task of a lane. `Ownership` sets it, since this folder does not import the queues."""

    def begin_at_once(self, lane: LaneKey, reminder: StoredReminder) -> bool:
        """Spare a due queue the schedule and the queue of its bulkhead, if it would wait in neither."""
        context = self._context
        if reminder.is_parked or reminder.due > context.boot_time() or context.reminders_paused.value:
            return False
        if context.queues_held.is_set():
            return False
        bulkhead = self._bulkhead_of(self._declaration_of(lane.state_key))
        is_free = bulkhead.has_free_slot and not bulkhead.has_queue and context.peers.calls is not None
        return is_free and context.is_owner(lane.state_key) and self.begin(lane, bulkhead)

    def begin(self, lane: LaneKey, bulkhead: Bulkhead) -> bool:
        """Start a lane in a slot of ``bulkhead``. Return False if this program has no such consumer."""
        declaration = self._declaration_of(lane.state_key)
        if declaration is None or lane.name not in declaration._consumed:  # noqa: SLF001 - hidden only from users
            return False
        bulkhead.holders.add(lane)
        slot = self._running[lane] = LaneSlot(self, lane, bulkhead, self._schedule.work_of(lane))
        self.start_lane(declaration, slot)
        return True

    def end(self, slot: LaneSlot, *, has_attempted: bool) -> None:
        """See `LaneSlot.end`."""
        lane, schedule = slot.lane, self._schedule
        if self._running.get(lane) is not slot:
            return
        del self._running[lane]
        slot.bulkhead.holders.discard(lane)
        for refused_key in self._context.parking_gate.leave(lane):
            schedule.resume(refused_key)
        now = self._context.boot_time()
        if schedule.work_of(lane) == slot.begun_for and not self._context.reminders_paused.value:
            schedule.put_back(lane, not_before=now + RETRY_PAUSE)  # no commit has ended it, so it would spin
        else:
            schedule.put_back(lane, not_before=-math.inf if has_attempted else now)
        self.fill_slots(slot.bulkhead)

    def on_key_restarted(self, state_key: StateKey) -> None:
        """Free the slots of the key's busy lanes, whose handlers may never end."""
        for slot in [slot for lane, slot in self._running.items() if lane[:2] == state_key]:
            if slot.has_begun:
                slot.end(has_attempted=False)

    def find(self, entry: Scheduled) -> LaneSlot | None:
        """Return the slot of ``entry``, if that is a queue with a lane."""
        return self._running.get(entry)

    def busy_lanes(self) -> list[Scheduled]:
        """Return the lanes that have begun a window, and do not stand."""
        return [lane for lane, slot in self._running.items() if slot.has_begun]
