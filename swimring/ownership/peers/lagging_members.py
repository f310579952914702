"""The members that still run an earlier program, for a step of a roll that cannot be undone.

Absence is no agreement. A member that is dead may only be cut off, or its supervisor may be about to start the same
program again:

    n3, old program    crashes ......................... starts again, and finds its keys empty
    n1, updated                 sees no old member, moves the keys

So a member that lags goes on counting while it is suspect or dead. It stops when it returns updated, leaves in good
order or is evicted, or when gossip forgets it after a day. A member that died before the roll began does not count.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from swimring.swim import LAST_INCARNATION, Status, may_hold_states

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.swim import Member

    from .client import PeerClient


class LaggingMembers:
    """The members of one service that lack something which this node's program has."""

    def __init__(
        self, peers: PeerClient, wall_ms: Callable[[], int], service: str, is_updated: Callable[[Member], bool]
    ) -> None:
        """``is_updated`` is asked only about members that offer ``service``, dead ones included."""
        self._peers = peers
        self._wall_ms = wall_ms
        self._service = service
        self._is_updated = is_updated
        self.members: dict[str, Member] = {}
        """By name, the members that the roll waits for."""
        self.since: int | None = None
        """When the roll began, in seconds of the wall clock; None while no member lags."""
        self._has_finished = False

    def follow(self, *, since: int | None = None) -> None:
        """Look at the members again. Call it when the rings change, and now and then while a member is dead.

        ``since`` is the earliest `since` that another member reports. With it, a node that has started after the death
        of a lagging member waits for that member, too.
        """
        now = self._wall_ms() // 1000
        lagging = [one for one in self._peers.others() if self._lags(one)]
        is_active = any(one.status.active for one in lagging)
        began = [self.since, now if is_active else None]
        if is_active or not self._has_finished:  # a roll that has ended here does not begin again for a dead member
            began.append(since)
        self.since = min((one for one in began if one is not None), default=None)
        counting = {one.name: one for one in lagging if one.status.active or self._died_in_roll(one, now=now)}
        if not counting:
            self._has_finished = self._has_finished or bool(self.members)
            self.since = None
        self.members = counting

    def _lags(self, member: Member) -> bool:
        is_evicted = not member.status.active and member.incarnation == LAST_INCARNATION
        if member.status is Status.LEFT or is_evicted:
            return False
        if may_hold_states(member.metadata, self._service):
            return not self._is_updated(member)
        # A node that restarts offers no service while it waits for `expect`, so its program is not known yet.
        before = self.members.get(member.name)
        if before is None or member.metadata.services:
            return False
        return member.generation != before.generation or not may_hold_states(before.metadata, self._service)

    def _died_in_roll(self, member: Member, *, now: int) -> bool:
        if member.name in self.members:
            return True
        return self.since is not None and now - self._peers.seconds_gone(member.name) >= self.since - 1
