"""The *clean-up*: the commit that only removes calls which have arrived. Another commit of the key often spares it.

    send 1: commit      call 1 arrives      send 2: commit, without call 1      call 2 arrives      clean-up

Until its removal is committed, a crash of the sender repeats a call. So the removal waits only if that repetition is
harmless however late it comes: the handler has ``once=True``, and its durable key has the answer or a receipt.

Invariant: a removal is committed within `_CLEAN_UP_EVERY`. A move stores it at once: see `KeySentCalls.prepare_move`.
"""

from typing import Final

import trio

from swimring.ownership.activation.activation import Activation
from swimring.ownership.durable.announcement import Announcement
from swimring.service import SentCall
from swimring.state.work_kinds import is_stub

from .batch import Batch

_CLEAN_UP_EVERY: Final = 0.5
"""Seconds. All keys of a node clean up at the same moments, and so share a statement of the database."""


def next_clean_up() -> float:
    """Return the time of the next clean-up, by Trio's clock."""
    return (trio.current_time() // _CLEAN_UP_EVERY + 1) * _CLEAN_UP_EVERY


def may_wait_for_clean_up(key: Activation, over: list[Batch]) -> bool:
    """Return whether the ends of these batches need no commit at once."""
    if not (key.log.exists and key.lease.backend.is_only_in_storage(key.lease)):
        return False  # a commit in memory is cheap, and a deleted key may have no further one
    if key.owned.limits.exist:
        return False  # the round may have changed the expiry timer too
    if any(map(is_stub, key.log.reminders)):
        return False  # the overflow deletes the records of the calls that have left the row
    return all(_is_harmless_to_repeat(key, batch) for batch in over)


def _is_harmless_to_repeat(key: Activation, batch: Batch) -> bool:
    have_all_arrived = batch.ends and not any(batch.ends.values())
    if not have_all_arrived or not SentCall.is_once(batch.calls[0].data):
        return False
    # A service may also have keys in memory, and a member does not announce which. So only this program can tell.
    message = SentCall.load(batch.calls[0].data).message
    receiver = key.table.declaration_of(message["ns"], message["key"])
    if receiver is None or not receiver.options.durable:
        return False
    # In the roll that makes the key durable, its owner may still keep it in memory.
    owner = key.table.context.rings.owner(message["ns"], message["key"])
    return owner is not None and Announcement.read(owner.metadata).has_service(message["ns"])
