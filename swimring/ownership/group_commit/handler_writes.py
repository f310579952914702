"""The writes that an ordinary handler asks for: ``own.checkpoint()``, ``own.delete()``, and a change of its reminders.

Each function queues a write, and waits for its commit. `wait_writable` waits while another call runs a transaction on
the key, and the ``write_...`` functions raise if this handler's change conflicts with that of an overlapping call.

Two special cases appear below:

- A write must not create a missing key.
- A start outlasts a deletion. So a missing or deleted key may still have something to commit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from swimring._internal.call_timing import current_timing
from swimring.ownership.isolation.operations import wait_writable, write_checkpoint, write_deletion, write_reminders

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from swimring.state import Reminders

    from .kept_state import KeptState


async def checkpoint(kept: KeptState) -> None:
    """Commit the working state, for ``own.checkpoint()``."""
    if kept.transaction is None and not kept.needs_validation and kept.state_object is not None:
        kept.write()  # the fast path: nothing to wait for, no conflict is possible, and the key is not missing
    else:
        await wait_writable(kept)
        if kept.is_missing:  # there is no state to store, but there may be starts
            await commit_with(kept, kept.log.reminders)
            return
        write_checkpoint(kept)
    await (_timed_commit(kept) if current_timing.get() else kept.wait_committed())  # the test only saves a call


async def delete(kept: KeptState) -> None:
    """Delete the state, for ``own.delete()``."""
    await write_deletion(kept)
    await _timed_commit(kept)


async def commit_with(kept: KeptState, reminders: Reminders) -> None:
    """Commit the working state with other ``reminders``. Call `wait_writable` first, and compute them after that."""
    has_written = write_reminders(kept, reminders)
    if has_written:
        await _timed_commit(kept)
    else:  # the key is missing, and only starts can be left to store
        await commit_starts(kept)
        await trio.lowlevel.checkpoint()  # Trio's kind of checkpoint: let other tasks run


async def commit_starts(kept: KeptState) -> None:
    """Commit the starts, with the working state or its deletion; raises as `checkpoint`."""
    await kept.wait_transaction_ended()
    if kept.log.starts:
        if kept.log.is_usable:
            kept.write()
        else:  # a write of the deleted state would bring it back, so a second deletion carries the starts
            kept.log.delete()
    if kept.log.is_pending:
        await kept.wait_committed()


def _timed_commit(kept: KeptState) -> Awaitable[None]:
    """Wait for the commit. Observers get that time as such, or a slow database would look like a slow handler."""
    timing = current_timing.get()
    if timing is None:
        return kept.wait_committed()
    return timing.count_as_commit(kept.wait_committed())
