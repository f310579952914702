"""Finds a call whose change would be erased by the undo of another call.

A *follower* is a handler that reads ``own.changes()``. It gives its turn back, and so can run during a transaction:

    a transaction                  a follower
    own.state.cents -= 5
    waits                          own.state.cents += 100
    raises; the state goes back

The undo restores the object in place, so no epoch ends, but the 100 are gone. Therefore a step that changes the key
during a transaction makes its call a *rider* of that transaction, and an undo calls `SharedState.fail_riders`.

Only a step that reads ``own.state`` or edits a record is compared. For a change through a variable,
`handler_writes.wait_writable` adds the rider, if the follower begins a write during the transaction.
A rider that answers before the undo cannot fail any more, so only a checkpoint makes its change safe.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .handler_steps import SteppedCall


class RiderCheck:
    """Finds out whether one step changes the key during another call's transaction."""

    def __init__(self, call: SteppedCall) -> None:
        """Remember the key as it is before the step can change it."""
        self._call = call
        self._before = call.kept.fingerprint()

    def join_transaction_if_changed(self) -> None:
        """Let an undo of the running transaction fail the call, if the step has changed the state or its records."""
        kept = self._call.kept
        if kept.transaction is not None and kept.fingerprint() != self._before:
            kept.transaction.add_rider(self._call)
