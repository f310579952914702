"""Opens the keys of this node whose sent calls are due, and runs their outboxes.

As for reminders, each node with a copy of a key keeps its timer, and only the owner acts. Invariant: a key is either in
the schedule, or has one task in `Senders._serve`.
"""

import itertools
import logging
from typing import Final

import trio

from swimring._internal.clean_tasks import start_clean
from swimring._internal.key_lines import to_key
from swimring.errors import SwimringError
from swimring.ownership.activation.activation import Activation
from swimring.ownership.activation.activations import Activations
from swimring.ownership.reminders.bulkhead import RETRY_PAUSE
from swimring.ownership.reminders.dispatcher import ReminderDispatcher
from swimring.state import ReminderSchedule, StateCopy, StateKey, of_outbox
from swimring.wakeup import Wakeup

from .outbox import Outbox

_KEYS_PER_STEP: Final = 256
"""Keys that a loop handles before it lets other tasks run."""

_log = logging.getLogger("swimring.ownership")


class Senders:
    """The keys on one node that have sent calls."""

    def __init__(self, activations: Activations, reminders: ReminderDispatcher) -> None:
        self._context = activations.context
        self._activations = activations
        self._reminders = reminders
        self._outboxes: dict[StateKey, Outbox] = {}
        self._wakeup = Wakeup()
        self.schedule: Final = ReminderSchedule(on_sooner=self._wakeup.set, select=of_outbox)
        reminders.also_follow = self._on_copy_changed

    async def run(self) -> None:
        """Start a task for each key that is due, until cancelled."""
        context = self._context
        for count in itertools.count(1):
            await self._reminders.wait_resumed()
            self._wakeup.clear()
            state_key = self.schedule.pop_due(now=context.boot_time())
            if state_key is None:
                with trio.move_on_after(max(0.0, self.schedule.next_time - context.boot_time())):
                    await self._wakeup.wait()
            elif context.is_owner(state_key[:2]):
                start_clean(context.nursery, self._serve, state_key[:2], name="swimring outbox")
            else:
                self.schedule.put_aside(state_key)
            if count % _KEYS_PER_STEP == 0:
                await trio.lowlevel.checkpoint()

    async def _serve(self, state_key: StateKey) -> None:
        pause = RETRY_PAUSE
        try:
            key = await self._open(state_key)
            if key is not None:
                outbox = self._outboxes[state_key] = Outbox(key)
                if await outbox.run():
                    pause = 0.0
                    self._activations.idle.release(key)
        except SwimringError as error:  # the key has moved, or its backend is away or full
            _log.debug("the sent calls of key %r of %s wait: %r", state_key[1], state_key[0], error)
        finally:
            self._outboxes.pop(state_key, None)
            self.schedule.put_back(state_key, not_before=self._context.boot_time() + pause)

    async def _open(self, state_key: StateKey) -> Activation | None:
        owned = self._reminders.declaration_of(state_key)
        if owned is None:
            return None
        key = self._activations.find(owned, to_key(state_key[1]), state_key, None)
        if key.opening is not None:
            await key.opening.wait()
        return key if key.has_lease else None

    def _on_copy_changed(self, before: StateCopy | None, after: StateCopy | None) -> None:
        self.schedule.follow(before, after)
        if after is not None and (outbox := self._outboxes.get(after.state_key)) is not None:
            outbox.on_commit()

    def on_resumed(self) -> None:
        """Begin the calls that have become due during a pause of the reminders, beside those that still run."""
        for outbox in self._outboxes.values():
            outbox.wake()

    def on_heartbeat(self) -> None:
        """Wake `run` if it has overslept: Trio's clock stands still while the machine sleeps."""
        if self.schedule.next_time <= self._context.boot_time():
            self._wakeup.set()
