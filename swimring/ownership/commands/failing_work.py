"""Shows an operator the stored work that fails, is parked, or waits long in a queue. It opens no key.

Invariant: such work is found for as long as it is stored, whichever node owns its key.

    the key is          its work is found in
    in memory           each copy. So a key that moves is reported by its last owner, its next one, or a replica
    durable and open    the last save of its owner. Each owner opens it: see `StoredReminder.keeps_key_open`
    durable and closed  its row, which stays due. It is closed during a move, after a restart, and on a paused node

So several nodes may report the same work, and the reader of their reports counts it once.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from operator import methodcaller
from typing import Final

from swimring.errors import LocalProtocolError
from swimring.ownership.durable.operator_reads import OperatorReads
from swimring.ownership.durable.reservations import LONGEST_RESERVATION
from swimring.ownership.durable.row_content import read_content
from swimring.ownership.leases.context import Context
from swimring.ownership.queues.listing import read_queue
from swimring.ownership.reminders.dispatcher import ReminderDispatcher
from swimring.service import KeyedStates, builtin_api
from swimring.state import Reminders, StateCopy, StateKey, StoredReminder, for_handlers
from swimring.storage import Due, Page

MOST_ROWS: Final = 256
"""Due rows of a service that one report reads. An open dashboard asks about once a second."""
LONG_WAIT: Final = 60.0
"""Seconds for which the oldest record of a queue may wait before that is reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Queue:
    """The records of one key that wait for a consumer."""

    stored: builtin_api.StoredQueue
    running_for: float
    """Seconds for which the handler has been running on this node; 0 if it does not run."""
    has_consumer: bool
    """False if a deploy has removed it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FailingReminder:
    """A reminder that has failed or is parked, or that of a queue which needs an operator."""

    state_key: StateKey
    reminder: StoredReminder
    queue: Queue | None

    @property
    def severity(self) -> tuple[bool, bool, int, int]:
        """Greater for work that a cut list has to keep."""
        waiting = 0 if self.queue is None else self.queue.stored.waiting
        return self.reminder.is_parked, self.reminder.is_failing, waiting, self.reminder.failures


class FailingWork:
    """Queries about the keys of this node, and about the rows of its services."""

    def __init__(
        self,
        context: Context,
        dispatcher: ReminderDispatcher,
        states: Mapping[str, KeyedStates],
        rows_of: Callable[[str], OperatorReads | None],
    ) -> None:
        """``rows_of`` returns the reader for the rows of a service; None if the service has no durable keys here."""
        self._context = context
        self._dispatcher = dispatcher
        self._states = states
        self._rows_of = rows_of

    def find(self, selects: Callable[[str, bytes], bool]) -> Iterator[FailingReminder]:
        """Yield the work of the selected keys on this node."""
        schedule = self._dispatcher.schedule
        for state_key in schedule.failing | schedule.consuming:
            if selects(*state_key):
                yield from self._among(state_key, schedule.reminders_of(state_key))

    def measure_queues(self) -> tuple[dict[str, int], dict[str, float], dict[str, float]]:
        """Return by service the records that wait in open keys, and the ages of the oldest: not paused, and paused."""
        waiting = dict.fromkeys(self._states, 0)
        oldest = dict.fromkeys(self._states, 0.0)
        oldest_paused = dict.fromkeys(self._states, 0.0)
        schedule = self._dispatcher.schedule
        now, wall_ms = self._context.boot_time(), self._context.wall_ms()
        for state_key in schedule.consuming:
            service, key = state_key
            for reminder in schedule.reminders_of(state_key):
                if queue := read_queue(key, reminder, now=now, wall_ms=wall_ms):
                    waiting[service] = waiting.get(service, 0) + queue.waiting
                    ages = oldest_paused if queue.is_put_off else oldest
                    ages[service] = max(ages.get(service, 0.0), queue.age)
        return waiting, oldest, oldest_paused

    def has_failed(self, state_key: StateKey, name: str) -> bool:
        """Return whether a key on this node stores a failure of a reminder ``name``."""
        reminders = self._dispatcher.schedule.reminders_of(state_key)
        return any(reminder.name == name and reminder.is_failing for reminder in reminders)

    def of_row(self, copy: StateCopy) -> Iterator[FailingReminder]:
        """Yield the work in one result of `read_rows`."""
        return self._among(copy.state_key, for_handlers(copy.reminders))

    def _among(self, state_key: StateKey, reminders: Reminders) -> Iterator[FailingReminder]:
        for reminder in reminders:
            queue = self._queue_of(state_key, reminder)
            if reminder.is_failing or (queue is not None and _needs_operator(queue)):
                yield FailingReminder(state_key=state_key, reminder=reminder, queue=queue)

    def _queue_of(self, state_key: StateKey, reminder: StoredReminder) -> Queue | None:
        stored = read_queue(state_key[1], reminder, now=self._context.boot_time(), wall_ms=self._context.wall_ms())
        if stored is None:
            return None
        owned = self._dispatcher.declaration_of(state_key)
        return Queue(
            stored=stored,
            running_for=self._dispatcher.running_for(state_key, reminder.name),
            has_consumer=owned is not None and reminder.name in owned.handled,
        )

    @property
    def services_with_rows(self) -> list[str]:
        """The services of this node whose durable keys have reminders, sent calls or records."""
        return [
            service
            for service, states in self._states.items()
            if any(owned.options.durable and (owned.handled or owned.record_kinds) for owned in states)
        ]

    async def read_rows(self, service: str, key: bytes | None) -> tuple[list[StateCopy], bool]:
        """Return the first due rows of a service, and whether it has more; with a ``key``, its row if that has work.

        Raises:
            StateUnavailable: the storage does not answer.
        """
        rows = self._rows_of(service)
        if rows is None:
            return [], False
        if key is not None:
            page, _ = await rows.run(
                methodcaller("scan", service, Due(within=math.inf), prefix=key, limit=1, contents=True)
            )
            return [copy for copy in self._copies_in(page) if copy.state_key == (service, key)], False
        # A row is reserved while an attempt runs, and stays so for a while if its node dies.
        # But the next reminders of a busy service may fill that page, and then a second has only the overdue rows.
        copies: dict[StateKey, StateCopy] = {}
        for within in LONGEST_RESERVATION, 0.0:
            due = Due(within=within, in_any_order=True)
            page, _ = await rows.run(methodcaller("scan", service, due, limit=MOST_ROWS, contents=True))
            copies |= {copy.state_key: copy for copy in self._copies_in(page)}
            if page.after is None:
                return [*copies.values()], within != LONGEST_RESERVATION
        return [*copies.values()], True

    def _copies_in(self, page: Page) -> list[StateCopy]:
        copies = []
        for row in page.rows:
            with suppress(LocalProtocolError):  # `state due` lists damaged rows
                copies.append(read_content(row, now=self._context.boot_time())[0])
        return copies


def _needs_operator(queue: Queue) -> bool:
    waits_long = queue.stored.age >= LONG_WAIT and not queue.stored.is_put_off
    return waits_long or not queue.has_consumer
