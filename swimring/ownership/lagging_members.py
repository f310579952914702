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

from swimring.swim import LAST_INCARNATION, REMINDER_DATA_LEVEL, Status, may_hold_states

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from swimring.swim import Member

    from .context import Context


class LaggingMembers:
    """The members of one service that lack something which this node's program has."""

    def __init__(self, context: Context, service: str, is_updated: Callable[[Member], bool]) -> None:
        """``is_updated`` is asked only about members that offer ``service``, dead ones included."""
        self._context = context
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
        now = self._context.wall_ms() // 1000
        lagging = [one for one in self._context.peers.others() if self._lags(one)]
        is_active = any(one.status.active for one in lagging)
        began = [self.since, now if is_active else None]
        if is_active or not self._has_finished:  # a roll that has ended here does not begin again for a dead member
            began.append(since)
        self.since = min((one for one in began if one is not None), default=None)
        counting = {one.name: one for one in lagging if one.status.active or self._died_in_roll(one, now=now)}
        if not counting:
            self._has_finished, self.since = self._has_finished or bool(self.members), None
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
        return self.since is not None and now - self._context.peers.seconds_gone(member.name) >= self.since - 1


def follow_releases(context: Context, services: Iterable[str]) -> None:
    """Look at the releases of the members again, for `find_earlier_release`."""
    for service in services:
        if service not in context.earlier_releases:
            context.earlier_releases[service] = LaggingMembers(context, service, _carries_reminder_data)
        context.earlier_releases[service].follow()


def find_earlier_release(context: Context, service: str, *, level: int) -> str | None:
    """Return a sentence about a member of ``service`` below the state ``level``, which would drop what needs it."""
    lagging = context.earlier_releases.get(service)
    if lagging is None or lagging.members:  # the eviction of a dead member changes no ring
        follow_releases(context, [service])
    # This node announces no level if its metadata is full, and the others then treat it as an earlier release.
    members = {**context.earlier_releases[service].members, context.me: context.rings.member(context.me)}
    for name, member in members.items():
        if member is not None and member.metadata.serving_state.level < level:
            hint = "" if member.status.active else f", and is dead: if it will not return, `swimring evict {name}`"
            return f"{name} runs an earlier release{hint}"
    return None


def _carries_reminder_data(member: Member) -> bool:
    return member.metadata.serving_state.level >= REMINDER_DATA_LEVEL
