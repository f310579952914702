"""The rule of a `Holder` for a call whose change is erased by the undo of another call.

A *follower* is a handler that reads ``own.changes()``. It gives its turn back, and so can run during a transaction:

    a transaction                  a follower
    own.state.cents -= 5
    waits                          own.state.cents += 100
    raises; the state goes back

The undo restores the object in place, so no epoch ends, but the 100 are gone. Therefore a step that changes the key
during a transaction makes its call a *rider* of that transaction, and an undo calls `SharedState.fail_riders`.

Only a step that reads ``own.state`` or edits a record is compared. For a change through a variable,
`KeptState.wait_writable` adds the rider, if the follower begins a write during the transaction.
A rider that answers before the undo cannot fail any more, so only a checkpoint makes its change safe.
"""

from __future__ import annotations

from .handler_steps import SteppedCall


class RiderRule(SteppedCall):
    """Finds out whether a step changes the key during another call's transaction."""

    _fingerprint_at_read: tuple[bytes, int] | None = None
    """The key as the current step has first read it. Set only during another call's transaction."""

    def _note_read_during_transaction(self) -> None:
        """Remember the key as it is before this step can change it."""
        if self._in_step and self._fingerprint_at_read is None:
            self._fingerprint_at_read = self.kept.fingerprint()

    def _become_rider_if_changed(self) -> None:
        """Let an undo of the running transaction fail this call, if this step has changed the state or its records."""
        transaction = self.kept.transaction
        if transaction is not None and self.kept.fingerprint() != self._fingerprint_at_read:
            transaction.add_rider(self)
        self._fingerprint_at_read = None
