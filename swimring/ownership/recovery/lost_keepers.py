"""Keeps a node on the small side of a partition from beginning a key whose state is on the other side.

    a, b   hold the only copies of a count of 1000
    c      is cut off, declares both dead, and owns the key. It finds no copy, counts from 0, and stores 1
           The partition ends, and the 1 wins, because it is the later write

A node cannot tell a partition from the death of the others. So only a minority refuses such keys: the majority has to
go on after it has lost a zone or some machines. The refusal ends when one of the *keepers*, the owner and the replicas
on the ring before the loss, is back, when all are evicted, or when new nodes have made this side as large as the other.
"""

from collections import deque
from typing import Final, NamedTuple

from swimring.calls import RingSnapshot
from swimring.errors import StateUnavailable
from swimring.ownership.leases.context import Context
from swimring.state import StateKey
from swimring.swim import LAST_INCARNATION, Member, Status

_TOGETHER: Final = 60.0
"""Seconds between two deaths, within which the copies of the first member may not have been made anew."""
_MAX_LOSSES: Final = 8


class _Loss(NamedTuple):
    """Deaths that follow each other closely."""

    before: RingSnapshot
    until: float
    """Until when a further death belongs to them."""


class LostKeepers:
    """Remembers the rings from before the last deaths that this node has witnessed."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._losses: deque[_Loss] = deque(maxlen=_MAX_LOSSES)

    def on_members_changed(self, old: RingSnapshot, new: RingSnapshot) -> None:
        """Note the members that have left the rings by their death."""
        if not any(self._dead(member) for name, member in old.members.items() if name not in new.members):
            return
        now = self._context.now()
        if self._losses and now < self._losses[-1].until:
            old = self._losses.pop().before
        self._losses.append(_Loss(before=old, until=now + _TOGETHER))

    def check_blank(self, state_key: StateKey, *, replicas: int) -> None:
        """Allow a key of which no copy was found to begin from nothing.

        Raises:
            StateUnavailable: its state may be behind a partition.
        """
        service, key = state_key
        for loss in self._losses:
            if (ring := loss.before.rings.get(service)) is None:
                continue
            keepers = [self._lost_in(loss, name) for name in ring.keepers_at(ring.position(key), replicas + 1)]
            awaited = [keeper.name for keeper in keepers if keeper and keeper.incarnation != LAST_INCARNATION]
            if None in keepers or not awaited:
                continue
            lost = {name for name in ring.nodes if self._lost_in(loss, name)}
            on_this_side = max(len(ring) - len(lost), len(self._context.rings.ring(service).nodes.keys() - lost))
            if len(lost) > on_this_side:
                found = f"only {' and '.join(awaited)} can have the state of this key, and may be behind a partition"
                remedy = "if they are gone for good, run `swimring evict NODE` for each"
                raise StateUnavailable(f"{found}; {remedy}", key=key, owner=self._context.me, retry_after=1.0)

    def _lost_in(self, loss: _Loss, name: str) -> Member | None:
        """Return the record of a member that has died in ``loss``, and has not returned."""
        dead = self._dead(loss.before.members[name])
        if dead is None or dead.incarnation == LAST_INCARNATION:  # an eviction hides the time of the death
            return dead
        return dead if self._context.now() - self._context.peers.seconds_gone(name) < loss.until else None

    def _dead(self, member: Member) -> Member | None:
        record = self._context.peers.record_of(member.name)
        return record if record is not None and record.id == member.id and record.status is Status.DEAD else None
