"""The writes that a handler asks for: ``own.checkpoint()``, ``own.delete()``, and a change of its reminders.

Each function decides whether and what the handler may write. `KeptState` then commits that. Three things can be in the
way of a plain write:

- Another handler with ``once=True`` runs, a *transaction*. The write waits, or it would commit half of that change.
- The key was deleted while the handler ran. The call's `Holder` raises, unless the deletion was the handler's own:
  then its write brings the state back.
- The key is *missing*: it has ``auto_create=False`` and no state. The write must not create it.

A transaction itself uses none of this: `once_calls.py` makes its one write, when it has returned.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from .epochs import StateUser

if TYPE_CHECKING:
    from swimring.state import Reminders

    from .kept_state import KeptState


async def checkpoint(kept: KeptState) -> None:
    """Commit the working state: see `KeyState.checkpoint`."""
    if kept.transaction is not None or kept.is_disturbed:
        await wait_writable(kept)
        _check_revival(kept)
    if kept.is_missing:
        await commit_with(kept, kept.log.reminders)
        return
    kept.write()
    if kept.is_disturbed:
        kept.revoke_deletion()
    await kept.wait_committed()


async def delete(kept: KeptState) -> None:
    """Delete the state: see `KeyState.delete`."""
    await kept.wait_transaction_ended()
    holder = kept.holder or StateUser()  # code outside of a handler gets a stand-in, which passes all checks
    holder.check_write(overwrites=True)  # a call that is going to fail must not delete first
    kept.note_deletion(holder)
    kept.log.delete()
    await kept.wait_committed()


async def commit_with(kept: KeptState, reminders: Reminders) -> None:
    """Commit the working state with ``reminders``, after `wait_writable`. With an invalid state, they are not set."""
    _check_revival(kept)
    state = kept.encode_for_write(reminders)
    if kept.is_missing and reminders == kept.log.reminders:  # there is nothing else to store
        await commit_starts(kept)
        await trio.lowlevel.checkpoint()  # Trio's kind of checkpoint: let other tasks run
        return
    kept.log.set_reminders(reminders)  # before the write, which adds the starts to them
    kept.log.write(state)
    kept.revoke_deletion()
    await kept.wait_committed()


async def commit_starts(kept: KeptState) -> None:
    """Commit the requests for workflow runs, with the working state or its deletion; raises as `checkpoint`."""
    await kept.wait_transaction_ended()
    if kept.log.starts:
        if kept.has_live_state:
            kept.write()
        else:  # a write of the deleted state would bring it back
            kept.log.delete()
    if kept.log.is_pending:
        await kept.wait_committed()


async def wait_writable(kept: KeptState) -> None:
    """Wait until the current handler may begin a write; raises as `Holder.check_write`."""
    if kept.transaction is not None and (holder := kept.holder) and holder.held_epoch is not None:
        # The handler may have changed the state unseen, through a variable or in another task. If the transaction
        # is undone, that change is erased too, so this write has to fail. A *rider* fails with such an undo.
        kept.transaction.add_rider(holder)
    await kept.wait_transaction_ended()
    if kept.is_disturbed and (holder := kept.holder):
        holder.check_write()


def _check_revival(kept: KeptState) -> None:
    """Raise if the current call tries too late to bring back a state that it has deleted: see `revival.py`."""
    if kept.is_disturbed and (holder := kept.holder):
        holder.check_revival()
