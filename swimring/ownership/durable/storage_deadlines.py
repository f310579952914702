"""Ends a call that waits for the storage shortly before its deadline, with an error that names the cause.

A statement is repeated for 5 s, so that a short outage fails no call. A caller with less time would get a bare
timeout, although this node has the cause. Giving up the statement would close the key, and fail the calls that can
wait. So only the call ends, as it would a moment later, but with `StateUnavailable`. One timer serves all calls.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import trio

from swimring.errors import CallError, StateUnavailable
from swimring.ownership.leases.lease import DeadlineWatch
from swimring.rpc import IncomingCall
from swimring.state import StateKey
from swimring.storage.timed_read import shortly_before

from .storage_client import OpenRow, StorageClient

_SILENT_AFTER: Final = 1.0
"""Seconds without an answer from which on the storage is the cause. One that is merely slow is no error."""
_STEP: Final = 0.01
"""Seconds between two looks at all calls, at least."""


class _Call(NamedTuple):
    state_key: StateKey
    ends_at: float
    incoming: IncomingCall


class StorageDeadlines(DeadlineWatch):
    """The running calls of durable keys that have a deadline, by the function that ends each."""

    def __init__(self, client: StorageClient, rows: Mapping[StateKey, OpenRow]) -> None:
        self._client = client
        self._rows = rows
        self._calls: dict[Callable[[float, CallError], None], _Call] = {}
        self._timer = trio.CancelScope()

    def add(self, end_by: Callable[[float, CallError], None], state_key: StateKey, call: IncomingCall) -> None:
        """Watch a call until `discard`. ``end_by(time, error)`` cancels its handler, and answers with the error."""
        ends_at = shortly_before(call.deadline)
        self._calls[end_by] = _Call(state_key, ends_at, call)
        if ends_at < self._timer.deadline:
            self._timer.deadline = ends_at

    def discard(self, end_by: Callable[[float, CallError], None]) -> None:
        """Forget a call."""
        self._calls.pop(end_by, None)

    async def run(self) -> None:
        """End the calls that wait for the storage when their time is nearly over, until cancelled."""
        while True:
            with self._timer:
                await trio.sleep_forever()
            now = trio.current_time()
            for end_by in [end_by for end_by, call in self._calls.items() if call.ends_at <= now]:
                if (error := self._error_for(self._calls.pop(end_by))) is not None:
                    end_by(now, error)
            first = min((call.ends_at for call in self._calls.values()), default=math.inf)
            self._timer = trio.CancelScope(deadline=max(first, now + _STEP))

    def _error_for(self, call: _Call) -> StateUnavailable | None:
        if call.incoming.ends_at > call.incoming.deadline:  # its handler outlasts the caller, and must not be cut
            return None
        row = self._rows.get(call.state_key)
        if row is None or not row.waits:  # no task waits for a statement of this key
            return None
        # ``row.lock`` is the error that names a transaction which has locked the row.
        if (cause := row.lock or self._client.trouble(call.state_key, silent_after=_SILENT_AFTER)) is None:
            return None
        return StateUnavailable(str(cause), key=call.state_key[1], owner=row.lease.fence.owner, maybe_executed=True)
