"""Remembers the closed durable keys that are due for a reminder without a handler (case *missing handler*).

Their rows have to stay due, so that a node with the handler runs them as soon as it owns them. So each scan of this
node finds them too, and would open them again. The same holds for a key that was closed while it waits for a retry:
its row stays due so that operators find it.

Invariant: a key is put off only while its row has the fence with which it has closed here. Any later owner changes the
fence, and may have set other reminders. A key that is forgotten merely opens sooner.
"""

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import replace
from typing import Final, NamedTuple

from swimring.identity import Fence
from swimring.ownership.durable.row_content import time_to_open
from swimring.state import StateCopy, StateKey, StoredReminder, next_reminder

PUT_OFF_FOR: Final = 3_600.0
"""Seconds after which such a key is forgotten, and opens again."""
MAX_KEYS: Final = 100_000
"""Further keys are not remembered, and open at each scan."""


class PutOff(NamedTuple):
    """A key that need not be opened before the time ``until``."""

    fence: Fence
    first: StoredReminder | None
    """Its due reminder without a handler, if it has one, for the warning. It lacks its data, which may be large."""
    missing: tuple[str, ...]
    """The names of the key's reminders that had no handler."""
    until: float


class UnhandledRows:
    """The keys that one node has put off. In each method, ``handled`` has the names of the reminders with a handler."""

    def __init__(self) -> None:
        self._keys: OrderedDict[StateKey, PutOff] = OrderedDict()

    def note_closed(self, saved: StateCopy, fence: Fence, handled: Collection[str], *, now: float) -> None:
        """Put a key off until its other reminders need it, if its first one is due and has no handler."""
        self._keys.pop(saved.state_key, None)
        first = next_reminder(saved.reminders)
        if first is None or first.due > now or first.name in handled:
            return
        self._forget_ended(now)
        if len(self._keys) >= MAX_KEYS:
            return
        missing = tuple({reminder.name for reminder in saved.reminders}.difference(handled))
        others = tuple(other for other in saved.reminders if other.name in handled or other.keeps_key_open)
        until = now + PUT_OFF_FOR
        if (needed_at := time_to_open(replace(saved, reminders=others), now=now)) is not None:
            until = min(until, needed_at)
        self._keys[saved.state_key] = PutOff(fence, replace(first, data=b"", notes=b""), missing, until)

    def wait_for_retry(self, saved: StateCopy, fence: Fence, *, now: float) -> None:
        """Put a key off until its first reminder, if its row is due only because a reminder has failed."""
        first = next_reminder(saved.reminders)
        if first is None or first.due <= now or any(reminder.is_parked for reminder in saved.reminders):
            return
        self._forget_ended(now)
        if len(self._keys) < MAX_KEYS and any(reminder.keeps_key_open for reminder in saved.reminders):
            self._keys[saved.state_key] = PutOff(fence, None, (), min(first.due, now + PUT_OFF_FOR))

    def find(self, state_key: StateKey, fence: Fence, handled: Collection[str]) -> PutOff | None:
        """Return the entry of a key whose row has that fence; None if the key is not put off."""
        put_off = self._keys.get(state_key)
        if put_off is None or put_off.fence != fence:
            return None
        if any(name in handled for name in put_off.missing):  # a node can replace a service
            return None
        return put_off

    def _forget_ended(self, now: float) -> None:
        while self._keys and next(iter(self._keys.values())).until <= now:
            self._keys.popitem(last=False)
