"""A running transaction, as the other calls of its key see it.

The writes of other calls wait for the end of a transaction, or they would store half of its change. But a follower can
change the shared state without a write:

    the transaction                 a follower
    own.state.cents -= 5
    await ...                       own.state.cents += 100
    raises, and is rolled back

The rollback restores the state object in place, so the 100 are gone, and nothing shows that to the follower. Therefore
the follower becomes a dependent of the transaction, and a rollback aborts it. It becomes one at its next wait if it has
changed the key through ``own.state``, and otherwise when it asks for a write.

`../transactions/transaction.py` runs the handler, and calls these methods of the key's `SharedState`, left to right:

    it begins     `roll_back_if_invalid`, for ``before``; `begin_transaction`
    it returns    `encode_for_write`; `end_transaction`
    it raises     `abort_dependents` if the key has changed; `roll_back_to`; `end_transaction`
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

if TYPE_CHECKING:
    from swimring.errors import Overloaded

    from .running_call import RunningCall


class Transaction:
    """The calls that depend on a transaction, and the writes that wait for it."""

    __slots__ = ("_waiting_writes", "before", "dependents", "refusal")

    def __init__(self, before: bytes) -> None:
        self.before = before
        """The encoded state to which a rollback returns."""
        self.refusal: Overloaded | None = None
        """Set by `refuse`."""
        self.dependents: tuple[RunningCall, ...] = ()
        self._waiting_writes: trio.lowlevel.ParkingLot | None = None

    def add_dependent(self, call: RunningCall) -> None:
        """Let a rollback abort a call. That call may answer sooner: if it waited for this one, both could deadlock."""
        if call not in self.dependents:
            self.dependents += (call,)

    def refuse(self, before: bytes, refusal: Overloaded) -> None:
        """Let the handler fail when it ends, since it builds on earlier writes that were refused for lack of capacity.

        ``before`` is the state without these writes.
        """
        self.before = before
        self.refusal = refusal

    async def wait_ended(self) -> None:
        """Wait for `wake_writes`."""
        if self._waiting_writes is None:
            self._waiting_writes = trio.lowlevel.ParkingLot()
        await self._waiting_writes.park()

    def wake_writes(self) -> None:
        """Let the writes go on that have waited for the end of this transaction."""
        if self._waiting_writes is not None:
            self._waiting_writes.unpark_all()
