"""Chooses what a key that moves or closes leaves for its next owner. Unlike a commit, a hand-off never waits."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from swimring.errors import Overloaded, OwnershipLost

if TYPE_CHECKING:
    from .kept_state import KeptState


def hand_off_changes(kept: KeptState) -> None:
    """Store what is not committed, when no handler runs any more; raises as `KeyState.checkpoint`."""
    has_pending_state = kept.log.is_pending and kept.log.last
    has_pending_work = has_pending_state or kept.log.starts  # an error here would lose it
    needs_check = kept.may_be_invalid or kept.is_missing  # a missing key must not hand off new records
    if has_pending_work or needs_check:
        # `good_state` replaces an invalid working state by the last write, so the hand-off still takes place.
        state = kept.log.take_final(kept.good_state)
    else:
        # The last write is committed, so a rollback would save nothing. An invalid state raises, which is logged.
        state = kept.log.take_final(kept.encoded)
    if state is not None:
        kept.lease.backend.hand_off(kept.lease, kept.prepare_content(state))


def hand_off_reminders(kept: KeptState) -> None:
    """Store the reminders with the state of the last write: a handler may be amid a change."""
    if (state := kept.log.state_for_reminders) is not None:
        with suppress(Overloaded, OwnershipLost):  # the next owner then finds the reminders of the last commit
            kept.lease.backend.hand_off(kept.lease, kept.prepare_content(state))
