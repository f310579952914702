"""What the deduplication of calls with ``once=True`` needs from the rest of the node.

The other files of this folder use the protocols below, and these members of classes from other folders:

``transaction``, a `CallTransaction`: one run of the handler
  .run                   runs the handler. It then queues the write and calls ``store_answer``, or rolls back
  .commit                waits until that write is committed. If the storing is refused, the answer is discarded
  .confirm_error         queues a write of the state that an error may reveal; returns whether any is uncommitted
``kept``, a `KeptState`: the state of the open key, with its writes and commits
  .log                   its `Writes`
  .log.found_answers     the encoded answers that the key had when it was opened
  .log.is_usable         False from a deletion until the key has a state again
``incoming``, an `IncomingCall`: the request
  .is_lost               whether the connection to the caller has broken
``passed_turn``          the turn that the next handler gets while this call waits for its commit, or `NO_TURN`
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from swimring.ownership.transactions.deferred_writes import TransactionHost

if TYPE_CHECKING:
    from swimring.state import StateKey


class OpenKey(TransactionHost, Protocol):
    """The key at which a call arrives, a `LeasedKey`.

    As a `TransactionHost` it has ``kept``, and ``pass_turn_and_commit``, which waits until the last write is committed.
    """


class Writes(Protocol):
    """The writes that wait for the key's next commit, a `WriteLog`. No method waits."""

    def write_answers(self) -> None:
        """Begin a write that stores the answers, and leaves the state as it is."""

    def confirm_repetition(self, *, is_error: bool) -> bool:
        """Prepare the reply to a repeated call; return whether it has to wait for a commit.

        This queues a write if the stored answer may be on too few replicas, or a crash could still take it back.
        """


class KeyLease(Protocol):
    """This node's right to serve a key, a `Lease`."""

    @property
    def state_key(self) -> StateKey:
        """The service and the key."""

    @property
    def may_write(self) -> bool:
        """Whether the right still holds."""

    @property
    def is_restarted(self) -> bool:
        """Whether an operator has ended it."""

    @property
    def moved(self) -> str | None:
        """Why another node has got the key; None if none has."""
