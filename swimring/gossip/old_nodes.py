"""Keeps *old* nodes, which read no manifests, and nodes with ``large_metadata`` out of one cluster.

An old node reads a brief form as a member without services, and so would own that member's keys a second time.

Invariant: a node that is still starting never causes the eviction of a member. If it did, one node that got the setting
too early would stop a whole cluster of an earlier release. A node that has started alone could not check its cluster
then: it is the seed, or its network came up late. So it checks at the first contact.

    case                                            outcome                     decided in
    a node with the setting joins an old one        it refuses to start         `OldNodes.finish_starting`
    an old node dials any member                    it is told to stop          `OldNodes.turn_away`
    the record of an old node arrives otherwise     it is evicted               `OldNodes._stop_one_side`
    a node that started alone meets an old cluster  that node stops instead     `OldNodes._yields_to`
"""

from __future__ import annotations

import functools
import logging
from typing import TYPE_CHECKING, Final

import trio

from swimring._internal.backoff import Backoff
from swimring.errors import ConfigError
from swimring.identity import Address, NodeId
from swimring.swim import LAST_INCARNATION, MANIFEST_LEVEL, Member, Rumour, State, Status, named_manifests

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from swimring.swim import Change, Envelope, Summary

    from .context import Context, StartDuty

_log = logging.getLogger("swimring.gossip")
_REASON: Final = "it runs a release before 0.12, which cannot see the services of members with large_metadata"
_UNKNOWN_ADDRESS: Final = Address("unknown", 0)
"""A node that joins has not sent its record yet."""
_LONGEST_PAUSE: Final = 5.0
"""Seconds between two questions to a member that does not answer."""
_AT_ONCE: Final = 32
"""Members that are asked for their release together. Further ones wait."""


class OldNodes:
    """Tells old nodes from others, and stops the side that has come later."""

    def __init__(
        self,
        context: Context,
        request_manifest: Callable[[Member, bytes], Awaitable[State | None]],
        exchange: Callable[[Address], Awaitable[object]],
        start_duty: StartDuty,
    ) -> None:
        self._observed = context.observed
        self._membership = context.observed.membership
        self._profile = context.profile
        self._request_manifest = request_manifest
        self._exchange = exchange
        self._start_duty = start_duty
        self._asking = trio.CapacityLimiter(_AT_ONCE)
        self.has_joined = False
        """Set by the `Gossiper` when a join is answered. Until then, this node may know only some of the members."""
        self._has_started = False
        self._started_alone = False
        """Whether this node has ``large_metadata``, and had no member list to check at its start."""
        self._examined: set[NodeId] = set()
        """Members that have proved to be current, or for which `_check_release` runs."""

    async def finish_starting(self) -> None:
        """Check the members that this node has joined. If there is none to check, this is no checkpoint.

        Raises:
            ConfigError: this node has ``large_metadata``, and a member is old.
        """
        if named_manifests(self._membership.me):
            if old := await self._find_old():
                raise _too_early(min(old))
            self._started_alone = self._membership.alone or not self.has_joined
            self._observed.on_change.append(self._follow)
            for member in self._membership.others:
                self._examine(member)
        self._has_started = True

    async def _find_old(self) -> list[str]:
        old = []
        asked: set[NodeId] = set()

        def unasked() -> list[Member]:
            return [member for member in self._membership.others if _may_be_old(member) and member.id not in asked]

        async def ask(member: Member) -> None:
            asked.add(member.id)
            is_old = await self._is_old(member)
            if is_old:
                old.append(member.name)
            elif is_old is not None:
                self._examined.add(member.id)

        with trio.move_on_after(self._profile.stream_patience):
            while members := unasked():  # more records can arrive meanwhile
                async with trio.open_nursery() as nursery:
                    for member in members:
                        nursery.start_soon(ask, member)
        return old

    async def _is_old(self, member: Member) -> bool | None:
        """Return whether ``member`` is old; None if it had to be asked, and has not answered."""
        if level := member.metadata.serving_state.level:
            return level < MANIFEST_LEVEL
        # A node of any release announces level 0 if its metadata is full.
        async with self._asking:
            answer = await self._request_manifest(member, named_manifests(self._membership.me)[0])
        return None if answer is None else answer.manifests is None

    def must_stay_out(self, opening: Envelope) -> bool:
        """Return whether ``opening`` comes from an old node that would become a member beside large metadata."""
        if not isinstance(opening.message, State) or opening.message.manifests is not None:
            return False
        # A starting node may not know all members yet. But only a node that joins dials without its record.
        is_stranger = self._active(opening.source) is None and (self._has_started or not opening.rumours)
        return is_stranger and bool(self._observed.manifests.large_members())

    def turn_away(self, dialler: NodeId, digest: Sequence[Summary]) -> list[Rumour]:
        """Return the records with which to answer a dialler that `must_stay_out`."""
        # Against a single node, members that have gone count too: one may be this seed before its restart.
        counted = [summary for summary in digest if summary.status.active or self._membership.alone]
        if self._yields_to(dialler, (NodeId(summary.name, summary.generation) for summary in counted)):
            self._observed.stop(_too_early(dialler.name))
            return []
        _log.warning(
            "%s is evicted: %s", dialler.name, _REASON, extra={"event": "member.evicted", "peer": dialler.name}
        )
        eviction = Member(
            name=dialler.name,
            address=_UNKNOWN_ADDRESS,
            generation=dialler.generation,
            incarnation=LAST_INCARNATION,
            status=Status.DEAD,
        )
        return [Rumour(member=eviction)]

    def _yields_to(self, old: NodeId, its_side: Iterable[NodeId]) -> bool:
        """Return whether this node stops in place of ``old``, because that side was there first and is larger."""
        earlier = {node for node in its_side if node.generation < self._membership.me.generation}
        is_outnumbered = len(earlier) > len(self._observed.manifests.large_members())
        return self._started_alone and old in earlier and is_outnumbered

    def _follow(self, change: Change) -> None:
        self._examine(change.member)

    def _examine(self, member: Member) -> None:
        if _may_be_old(member) and member.id not in self._examined:
            self._examined.add(member.id)
            self._start_duty("release check", functools.partial(self._check_release, member.id))

    async def _check_release(self, node: NodeId) -> None:
        backoff = Backoff(self._profile.gossip_interval, _LONGEST_PAUSE)
        is_old = None
        # The member may end or restart while it is asked.
        while (member := self._active(node)) is not None and not self._membership.leaving:
            if is_old:
                self._stop_one_side(node)
                break
            is_old = await self._is_old(member)
            if is_old is False:
                return
            if is_old is None:
                await trio.sleep(backoff.next_pause())
            elif self._started_alone:
                await self._exchange(member.address)  # a rumour may have brought only one member of its side
        self._examined.discard(node)

    def _stop_one_side(self, old: NodeId) -> None:
        others = self._membership.others
        active = [member for member in others if member.status.active]
        counted = others if len(active) == 1 else active  # as in `turn_away`, where ``old`` is no member yet
        if self._yields_to(old, (member.id for member in counted if not named_manifests(member))):
            self._observed.stop(_too_early(old.name))
        else:
            self._observed.evict(old.name, reason=_REASON)

    def _active(self, node: NodeId) -> Member | None:
        member = self._membership.get(node.name)
        return member if member is not None and member.id == node and member.status.active else None

    def forget(self) -> None:
        """Drop the members that have ended."""
        self._examined = {node for node in self._examined if self._active(node) is not None}


def _too_early(old: str) -> ConfigError:
    text = f"{old} runs a release before 0.12. Update all nodes and clients first, then turn this on"
    return ConfigError("large_metadata", found=True, allowed=text)


def _may_be_old(member: Member) -> bool:
    has_low_level = member.metadata.serving_state.level < MANIFEST_LEVEL
    return member.status.active and has_low_level and not named_manifests(member)
