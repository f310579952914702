"""The rules by which a replica answers other nodes about the state of a key.

Each copy of a state carries the fence of its owner. There are three requests:

- A new owner *claims* the key with its fence. If that is above all that the replica knows, the replica *promises* to
  refuse copies with a lower one. It also returns its copy, if that is newer than the claimer's.
- A node *offers* the version of its copy, to learn whether it has to send it. The replica wants the copy unless it has
  one that is as new, or has promised a higher fence.
- A node sends a copy. The replica stores it on the same conditions, if it has the memory.

Before these rules apply, the caller refuses a claim of a node that is not the owner by this node's ring.
"""

import enum
import math
from collections.abc import Callable
from typing import Final

from swimring.identity import Fence

from .copies import Precedence, StateCopy, StateKey, Version
from .copy_memory import RESCUE_SHARE
from .reminders import next_reminder
from .replica_store import PutResult, ReplicaStore

CLOSE: Final = 0
"""The fence number of a claim that only asks for closing, without a promise."""
_SMALL_ANSWERS: Final = 4096
"""Bytes of saved answers with which a full node still stores a tombstone. Larger ones would use up its reserve."""


class OfferReply(enum.IntEnum):
    """The answer of a node to an offered version; the values are those of the wire."""

    KEEPS = 0
    """It holds that version or a later one, and is the owner or a replica by its own ring."""
    WANTS = 1
    """It lacks that version."""
    REFUSES = 2
    """It has promised to refuse versions this old, and holds none."""
    HOLDS = 3
    """It holds that version or a later one, but will drop it when the nodes of its own ring keep it."""


def promise_to_claim(store: ReplicaStore, state_key: StateKey, fence: Fence) -> int:
    """Return the greatest number seen before this claim. Nothing is promised unless that is below ``fence``."""
    known = store.promised(state_key)
    # `forgotten` is above the fences of all keys of which this node has lost all trace. This key may be one of them.
    # Fences follow the wall clock, so such a low one means that the claimer's clock is behind: it has to try higher.
    if CLOSE != fence.number <= store.forgotten:
        return max(known.number, store.forgotten)
    if known == fence:
        return fence.number - 1  # a repeated request: the first answer was lost
    if fence.number != CLOSE:
        store.promise(state_key, fence)
    return known.number


def newer_copy(store: ReplicaStore, state_key: StateKey, have: Precedence | None) -> StateCopy | None:
    """Return the held copy if it wins over the one that a claimer has."""
    copy = store.get(state_key)
    if copy is None or have is None:
        return copy
    return copy if store.precedence(copy) > have else None


def lacks_write(copy: StateCopy, write: Version) -> bool:
    """Return whether the last write of ``copy`` was made by a later lease that did not find ``write``.

    A lease goes on with the sequence of the state that it found. So it found nothing that is beyond its base. The
    opposite does not hold: if one side of a partition has opened a key twice, its second base may hide the first.
    """
    # ``write`` is a fence and a sequence number. An owner numbers its checkpoints on from the state that it found when
    # it opened the key, whose number is `base`.
    fence, sequence = copy.last_write
    return write[0] < fence and write[1] > (sequence - 1 if copy.base is None else copy.base)


def judge_offer(
    store: ReplicaStore, state_key: StateKey, offered: Precedence, *, is_keeper: Callable[[StateCopy], bool]
) -> OfferReply:
    """Return the answer to an offered copy. ``is_keeper`` returns whether the ring places a copy on this node."""
    held = store.get(state_key)
    if held is not None and store.precedence(held) >= offered:
        return OfferReply.KEEPS if is_keeper(held) else OfferReply.HOLDS
    _written, (fence, _sequence) = offered
    return OfferReply.REFUSES if fence < store.promised(state_key) else OfferReply.WANTS


def put_copy(store: ReplicaStore, copy: StateCopy, *, is_owner: Callable[[StateKey], bool], now: float) -> PutResult:
    """Store the copy of another node, at the time ``now`` of the boot clock."""
    # For a call of the key, its owner stores the copy however little memory is left. A reminder that is due counts as
    # such a call: if its copy were refused, it would not run.
    reminder = next_reminder(copy.reminders) if copy.reminders else None
    is_called = reminder is not None and reminder.due <= now and is_owner(copy.state_key)
    if is_called:
        return store.put(copy, share=math.inf)
    # A deletion frees its memory only after all keepers have had the tombstone, also one that was too full for the key.
    is_small_tombstone = copy.is_deleted and len(copy.answers) <= _SMALL_ANSWERS
    return store.put(copy, share=RESCUE_SHARE if is_small_tombstone else 1.0)
