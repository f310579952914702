"""The rule of a `Holder` for edits that are based on an object which was deleted or replaced.

An *edit* changes the records that are stored beside the state, or starts a workflow. It always reaches the live key:

    account = own.state
    await trio.sleep(1)       another call deletes the key, and pays out its 10
    starts a payout of 10     an edit
    account.cents = 0         a change of an ended object, which fails the call

The payout must not stay, or the 10 would be paid twice. So such an edit is *stale*: it stays only if the call has not
failed by the end of the step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from .handler_steps import SteppedCall

if TYPE_CHECKING:
    from .epochs import Ending


class StaleEdits(NamedTuple):
    """The ended object on which the edits of a step are based, and the live key as it was before them."""

    based_on: Ending
    state: bytes
    record_position: int
    start_count: int


class StaleEditRule(SteppedCall):
    """Notes the stale edits of a step, so that they can be taken back."""

    _edits_based_on: Ending | None = None
    """Set by `note_edit` if the last state that the handler has read is an ended one. The next read resets it."""
    _stale_edits: StaleEdits | None = None
    """Set from the first stale edit of a step to the end of that step."""

    def note_edit(self) -> None:
        """Record that the handler is about to make an edit."""
        if self._edits_based_on is None and self.epoch is not None:
            self._edits_based_on = self.epoch.ending
        if self._edits_based_on is not None and self._in_step and self._stale_edits is None:
            state, position = self.kept.fingerprint()
            self._stale_edits = StaleEdits(self._edits_based_on, state, position, len(self.kept.log.starts))

    def _base_edits_on_current_state(self) -> None:
        """Record a read of ``own.state``: the edits that follow are not based on an earlier object."""
        self._edits_based_on = None

    def _undo_edits_if_failed(self, edits: StaleEdits) -> None:
        """Take back the stale edits of the step that ends, if the call has failed."""
        # If the step has changed the live state too, that change stays, and so must the edits that belong to it.
        if self._failure and self.kept.try_encoded() == edits.state:
            self.kept.undo_edits(edits.record_position)
            self.kept.log.drop_starts(keep=edits.start_count)
        self._stale_edits = None
