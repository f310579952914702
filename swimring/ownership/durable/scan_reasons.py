"""Which changes of the members make a node scan for due rows before its next regular scan.

If every node scanned after every change, a roll would read nodes x nodes x due rows. But a node that misses a reason
runs a reminder up to 10 s late. There are three reasons:

- It has gained keys. Their previous owner, the *donor*, may have saved a reminder a moment ago.
- A recent donor has gone. It may have saved a reminder after the last scan, and died before it handed off the key.
- The owner of a row of the last scan has gone. The row may be reserved for an attempt that has ended with it.

The first two need a *fresh* page, whose read begins after the scan does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from swimring.placement import ranges_only_in
from swimring.ring import ranges_of

if TYPE_CHECKING:
    from swimring.identity import NodeId
    from swimring.placement import RingSnapshot
    from swimring.ring import HashRing

_DONOR_FOR: Final = 60.0
"""Seconds for which a member may still serve a key that this node has gained from it."""


class ScanReasons:
    """Whether node ``me`` has a reason to scan the rows of one service that no scan has begun for."""

    def __init__(self, service: str, me: str, ring: HashRing, *, now: float) -> None:
        """Begin with all keys that ``me`` owns in ``ring`` as gained."""
        self._service = service
        self._me = me
        self.is_due = True
        self._needs_fresh = True
        self._row_owners: set[str] = set()
        self._donors = {name: now for start, _ in ranges_of(ring, me) for name in ring.owners_at(start, 2)[1:]}

    def follow(self, old: RingSnapshot, new: RingSnapshot, *, now: float) -> None:
        """Take in a change. Pass every published one, since keys may leave and return between two scans."""
        gained = ranges_only_in(new.rings.get(self._service), old.rings.get(self._service), self._me)
        previous_owners = {name for _, _, name in gained}
        self._donors = {name: since for name, since in self._donors.items() if now < since + _DONOR_FOR}
        self._donors |= {name: now for name in previous_owners if name is not None}
        if previous_owners or any(_life(old, name) != _life(new, name) for name in self._donors):
            self.is_due = True
            self._needs_fresh = True
        # A return counts, too: only its next life shows that a member which vanished in silence has ended.
        if any(_life(old, name) != _life(new, name) for name in self._row_owners):
            self.is_due = True

    def begin_scan(self) -> bool:
        """Forget the reasons so far; return whether they need a fresh page."""
        needs_fresh = self._needs_fresh
        self.is_due = False
        self._needs_fresh = False
        self._row_owners.clear()
        return needs_fresh

    def note_row_owner(self, name: str) -> None:
        """Record that the scan has found a row under a fence of that member."""
        self._row_owners.add(name)

    def note_failure(self) -> None:
        """Record that a scan or a lease has failed: the next scan needs a fresh page, but should not come sooner."""
        self._needs_fresh = True


def _life(snapshot: RingSnapshot, name: str) -> NodeId | None:
    member = snapshot.members.get(name)
    return None if member is None else member.id
