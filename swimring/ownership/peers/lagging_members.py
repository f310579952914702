"""Tracks the members that still run the old program during a rolling deploy, a *roll*.

Some changes, such as moving keys from memory into a database, cannot be undone. They have to wait until no member
*lags*, that is, runs a program without that change. It is not enough that no such member is alive. A member that is
dead may only be cut off, or its supervisor may be about to start the same program again:

    n3, old program    crashes ......................... starts again, and finds its keys empty
    n1, updated                 sees no old member, moves the keys

So a member that lags goes on counting while it is suspect or dead. It stops when it returns updated, leaves in good
order or is evicted, or when gossip forgets it after a day. A member that died before the roll began does not count.
"""

from collections.abc import Callable

from swimring.swim import LAST_INCARNATION, Member, Status, may_hold_states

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
        """Whether this node has seen a roll come to its end."""

    def follow(self, *, since: int | None = None) -> None:
        """Look at the members again. Call it when the rings change, and now and then while a member is dead.

        ``since`` is the earliest `since` that another member reports. With it, a node that has started after the death
        of a lagging member waits for that member, too.
        """
        now = self._wall_ms() // 1000
        lagging = [member for member in self._peers.others() if self._lags(member)]
        began = [self.since]  # the candidates for the beginning of the roll, of which the earliest counts
        if any(member.status.active for member in lagging):
            began += [now, since]
        elif not self._has_finished:  # a roll that has ended here does not begin again for a dead member
            began.append(since)
        self.since = min((moment for moment in began if moment is not None), default=None)
        counting = {
            member.name: member for member in lagging if member.status.active or self._died_in_roll(member, now=now)
        }
        if not counting:
            if self.members:
                self._has_finished = True
            self.since = None
        self.members = counting

    def _lags(self, member: Member) -> bool:
        # An eviction declares a member dead with the highest incarnation number, which the member cannot refute.
        is_evicted = not member.status.active and member.incarnation == LAST_INCARNATION
        if member.status is Status.LEFT or is_evicted:
            return False
        if may_hold_states(member.metadata, self._service):
            return not self._is_updated(member)
        # A node that restarts offers no service until the expected number of members (``expect``) has joined. So its
        # program is not known yet, and if it lagged before, it still counts as lagging.
        before = self.members.get(member.name)
        if before is None or member.metadata.services:
            return False
        has_restarted = member.generation != before.generation
        was_already_waiting = not may_hold_states(before.metadata, self._service)
        return has_restarted or was_already_waiting

    def _died_in_roll(self, member: Member, *, now: int) -> bool:
        """Return whether the dead ``member`` was alive at any time since the roll began."""
        if member.name in self.members:
            return True
        if self.since is None:
            return False
        died_at = now - self._peers.seconds_gone(member.name)
        return died_at >= self.since - 1  # the times are whole seconds
