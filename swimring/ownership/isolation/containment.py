"""Keeps an aborted call from changing what other calls will commit.

An abort is only a mark: the handler runs on until its next write or its answer raises, and may even catch that error.
So at the end of each step, two kinds of changes are taken back:

1. A change of the key's live state, through a variable, by a call that was aborted before the step.
2. An edit that was computed from a stale object, its *basis*. Unlike a change of the object, the edit would be stored:

       account = own.state
       await trio.sleep(1)         another call deletes the key, and pays out its 10
       start a payout of 10        this edit must not stay, or the 10 are paid twice
       account.cents = 0           a change of the stale object, which aborts the call

There are two limits. Objects are restored in place, which is not possible for every type. And the step in which a call
is aborted keeps its change of the live state, together with its edits: no snapshot was taken before it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from .stale_objects import Snapshot

if TYPE_CHECKING:
    from .shared_state import SharedState
    from .stale_objects import StaleObject


class _BeforeEdits(NamedTuple):
    """The live key before the first edit that a step has computed from ``basis``."""

    basis: StaleObject
    state: bytes
    record_position: int
    """Rises with each edit of a record, and says how far to undo them."""
    workflow_starts: int
    """How many requests to start a workflow were waiting for the next write."""


class Containment:
    """What one call may have to take back at the end of its step."""

    def __init__(self, key_state: SharedState) -> None:
        self._key_state = key_state
        self._basis: StaleObject | None = None
        """The stale object from which the handler computes its edits, until it reads ``own.state`` again.

        The object that the call has read last cannot serve for this. The first edit of a record counts as a read of the
        key's new state, although the handler has not seen that state.
        """
        # These two last for one step: `end_step` clears them.
        self._before_step: Snapshot | None = None
        self._before_edits: _BeforeEdits | None = None

    @property
    def is_in_aborted_step(self) -> bool:
        """Whether this step has begun with `begin_aborted_step`."""
        return self._before_step is not None

    @property
    def basis_of_step(self) -> StaleObject | None:
        """The stale object from which this step has computed an edit, if it has."""
        if self._before_edits is None:
            return None
        return self._before_edits.basis

    def begin_aborted_step(self) -> None:
        """Take a snapshot of the live state, which the aborted call may have in a variable."""
        self._before_step = Snapshot(self._key_state.state_object, self._key_state.owned.dump)

    def before_edit(self, last_read_if_stale: StaleObject | None, *, is_in_step: bool) -> None:
        """Note the key's contents before the step's first edit that has a stale basis.

        ``is_in_step`` is False for an edit by a task that the handler has started. Such an edit is not taken back.
        """
        if self._basis is None:
            self._basis = last_read_if_stale
        if self._basis is not None and is_in_step and self._before_edits is None:
            key_state = self._key_state
            state = key_state.encode_or_flag()
            starts = len(key_state.log.starts)
            self._before_edits = _BeforeEdits(self._basis, state, key_state.lease.record_position, starts)

    def forget_basis(self) -> None:
        """Note that the handler sees the key's present state."""
        self._basis = None

    def end_step(self, *, is_aborted: bool) -> None:
        """Take back the step's changes, if the call is aborted."""
        before_edits = self._before_edits
        before_step = self._before_step
        self._before_edits = None
        self._before_step = None
        if is_aborted and before_edits is not None:
            self._undo_edits(before_edits)  # first: it asks whether the step has changed the live state
        if before_step is not None and before_step.has_changed():
            before_step.revert()

    def _undo_edits(self, before: _BeforeEdits) -> None:
        key_state = self._key_state
        # If the step has changed the live state too, that change may stay, and so must the edits that belong to it.
        if key_state.encode_or_flag() == before.state:
            key_state.lease.undo_record_edits(before.record_position)
            key_state.log.drop_starts(keep=before.workflow_starts)
