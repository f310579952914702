"""Takes back the edits of a failed call that are based on an object which was deleted or replaced.

An *edit* changes the records that are stored beside the state, or starts a workflow. It always reaches the live key:

    account = own.state
    await trio.sleep(1)       another call deletes the key, and pays out its 10
    starts a payout of 10     an edit
    account.cents = 0         a change of an ended object, which fails the call

The payout must not stay, or the 10 would be paid twice. So such an edit is *stale*: it stays only if the call has not
failed by the end of the step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from swimring.state import NO_STATE

if TYPE_CHECKING:
    from .epochs import Ending
    from .handler_steps import SteppedCall


class StaleEdits:
    """Notes the stale edits of one call, so that those of its current step can be taken back."""

    def __init__(self, call: SteppedCall) -> None:
        self._call = call
        self._last_read: Ending | None = None
        """The ended object that the handler has read last. An edit takes the key's epoch, so the holder forgets it."""
        self.basis_of_step: Ending | None = None
        """The ended object on which edits of the current step are based; None if it has made no stale edit."""
        # The live key before the first stale edit of the step:
        self._state = NO_STATE
        self._record_position = 0
        self._start_count = 0

    def note_edit(self) -> None:
        """Record that the handler is about to make an edit."""
        call = self._call
        self._last_read = self._last_read or call.held_ending
        is_first_of_step = call.is_in_step and self.basis_of_step is None
        if self._last_read and is_first_of_step:
            self.basis_of_step = self._last_read
            self._state, self._record_position = call.kept.fingerprint()
            self._start_count = len(call.kept.log.starts)

    def note_read(self) -> None:
        """Record a read of ``own.state``: the edits that follow are not based on an earlier object."""
        self._last_read = None

    def undo_step(self) -> None:
        """Take back the stale edits of the current step."""
        kept = self._call.kept
        # If the step has changed the live state too, that change stays, and so must the edits that belong to it.
        if kept.try_encoded() == self._state:
            kept.undo_edits(self._record_position)
            kept.log.drop_starts(keep=self._start_count)

    def end_step(self) -> None:
        """Forget the step. Its edits cannot be taken back after this."""
        self.basis_of_step = None
        self._state = NO_STATE
