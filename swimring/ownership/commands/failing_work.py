"""Shows an operator the stored work that fails or is parked. It opens no key, and changes nothing.

Invariant: such work is found for as long as it is stored, whichever node owns its key.

    the key is          its work is found in
    in memory           each copy. So a key that moves is reported by its last owner, its next one, or a replica
    durable and open    the last save of its owner. Each owner opens it: see `StoredReminder.keeps_key_open`
    durable and closed  its row, which stays due. It is closed during a move, after a restart, and on a paused node

So several nodes may report the same work, and the reader of their reports counts it once.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from operator import methodcaller
from typing import TYPE_CHECKING, Final

from swimring.errors import LocalProtocolError
from swimring.ownership.durable.reservations import LONGEST_RESERVATION
from swimring.ownership.durable.row_content import read_content
from swimring.state import for_handlers
from swimring.storage import Due

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from swimring.ownership.durable.operator_reads import OperatorReads
    from swimring.ownership.leases.context import Context
    from swimring.ownership.reminders.dispatcher import ReminderDispatcher
    from swimring.service import KeyedStates
    from swimring.state import Reminders, StateCopy, StateKey, StoredReminder

MOST_ROWS: Final = 256
"""Due rows of a service that one report reads. An open dashboard asks about once a second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FailingReminder:
    """A reminder that has failed or is parked."""

    state_key: StateKey
    reminder: StoredReminder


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

    @property
    def keys(self) -> list[StateKey]:
        """The keys on this node with such work, in the order in which it began to fail."""
        return list(self._dispatcher.schedule.failing)

    def has_failed(self, state_key: StateKey, name: str) -> bool:
        """Return whether a key on this node stores a failure of a reminder ``name``."""
        return any(failing.reminder.name == name for failing in self.of_key(state_key))

    def of_key(self, state_key: StateKey) -> Iterator[FailingReminder]:
        """Yield the work of a key on this node."""
        return self._among(state_key, self._dispatcher.schedule.reminders_of(state_key))

    def of_row(self, copy: StateCopy) -> Iterator[FailingReminder]:
        """Yield the work in one result of `read_rows`."""
        return self._among(copy.state_key, for_handlers(copy.reminders))

    def _among(self, state_key: StateKey, reminders: Reminders) -> Iterator[FailingReminder]:
        for reminder in reminders:
            if reminder.is_failing:
                yield FailingReminder(state_key=state_key, reminder=reminder)

    @property
    def services_with_rows(self) -> list[str]:
        """The services of this node whose durable keys can have such work."""
        return [
            service
            for service, states in self._states.items()
            if any(owned.options.durable and owned.handled for owned in states)
        ]

    async def read_rows(self, service: str) -> tuple[list[StateCopy], bool]:
        """Return the first due rows of a service, and whether it has more.

        Raises:
            StateUnavailable: the storage does not answer.
        """
        rows = self._rows_of(service)
        if rows is None:
            return [], False
        # A row is reserved while an attempt runs, and stays so for a while if its node dies.
        due = Due(within=LONGEST_RESERVATION, in_any_order=True)
        page, _ = await rows.run(methodcaller("scan", service, due, limit=MOST_ROWS, contents=True))
        copies = []
        for row in page.rows:
            with suppress(LocalProtocolError):  # `state due` lists damaged rows
                copies.append(read_content(row, now=self._context.boot_time())[0])
        return copies, page.after is not None
