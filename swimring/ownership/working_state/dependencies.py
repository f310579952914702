"""The interfaces through which the working state uses the code that stores a key. Nothing here waits.

A change is stored in three stages:

1. The handler changes the state object, or makes an edit. A rollback can still take these back.
2. A write queues the state together with all edits so far.
3. A commit stores the queued writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from swimring.errors import Overloaded
    from swimring.state import Reminders


class RunningTransaction(Protocol):
    """A transaction whose handler runs, a `HandlerTransaction`."""

    before: bytes
    """The state at its beginning."""
    keeper: Any
    """The `DeferringKeeper` behind its ``own``."""

    def refuse(self, before: bytes, refusal: Overloaded) -> None:
        """Let the handler fail at its end, since it builds on refused writes."""


class Writes(Protocol):
    """The key's queue of writes, a `WriteLog`. A state is given as bytes, which are empty (`NO_STATE`) for none."""

    begun: int
    """The number of the last write."""
    last: bytes
    """The state of the last write, which may still wait for its commit; `NO_STATE` for a deletion."""
    committed: bytes
    """The state of the last commit."""
    reminders: Reminders
    """The key's stored timers."""
    starts: Reminders
    """The requests to start a workflow since the last write. The next write adds them to `reminders`, as timers."""

    @property
    def is_usable(self) -> bool:
        """Whether the key has a state on which a call may build.

        It has none while it is new, and from the write of a deletion until it gets a state again.
        """

    def begin_with(self, state: bytes) -> None:
        """Set the first state of a new or deleted key. It needs no write, as any owner could make it again."""

    def write(self, state: bytes) -> None:
        """Queue a write of ``state`` and of all edits."""

    def only_starts(self, reminders: Reminders) -> Reminders:
        """Return those of ``reminders`` that start a workflow. Only these are allowed in a key without a state."""

    def drop_starts(self) -> None:
        """Take back `starts`."""


class RecordEdits(Protocol):
    """The edits of the key's records. The key's `Lease` has them."""

    @property
    def record_position(self) -> int:
        """A number that each edit raises, and that `undo_record_edits` lowers again."""

    @property
    def has_new_records(self) -> bool:
        """Whether records were edited since the last write, other than by deleting them all."""

    def undo_record_edits(self, position: int = 0) -> None:
        """Take back the edits that are in no write: all, or those since a `record_position`."""
