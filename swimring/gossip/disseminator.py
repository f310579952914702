"""The task that spreads news by gossip: at every interval, it sends what is queued to a few members.

The news is rumours and broadcasts.

The receivers are random. By chance alone, however, the first rounds of all nodes together would miss one member in
twenty, which would have to wait for another round. So a node sends fresh news also to its successor, the member whose
name follows its own. That chain reaches every member unless a datagram is lost (Voulgaris and van Steen, Hybrid
Dissemination, 2007). A node does so only after a round without fresh news: under constant updates it would gain little.

When this node declares a member dead, that member gets the rumour first, so that it can object if it is alive. One such
member is notified in each round.
"""

import math
from collections import deque
from typing import Final

import trio

from swimring.swim import Change, Member, Status
from swimring.wakeup import Wakeup

from .context import Context

_EARLY_ROUNDS: Final = 5
_AMONG: Final = 100
"""At most `_EARLY_ROUNDS` rounds start before their time within this many gossip intervals.

A split network has updates all the time. Without the limit, it would send a quarter more datagrams, with less in each.
"""


class Disseminator:
    """The task that empties the queue of rumours. Probes and their answers carry rumours as well."""

    def __init__(self, context: Context) -> None:
        """Wake up for changes of the membership and for new broadcasts."""
        self._membership = context.observed.membership
        self._declared_dead = context.observed.declared_dead
        self._context = context
        self._wakeup = Wakeup()
        context.observed.on_change.append(self._on_change)
        context.broadcasting.on_change.append(self.wake)

    async def run(self) -> None:
        """Send updates until cancelled; idle while there are none."""
        had_news = False
        # When the latest early rounds began, the oldest first.
        early = deque([-math.inf] * _EARLY_ROUNDS, maxlen=_EARLY_ROUNDS)
        interval = self._context.profile.gossip_interval
        while True:
            if self._is_idle:
                had_news = False
                await self._wakeup.wait_until_set()
            has_news = self._wakeup.is_set()
            self._wakeup.clear()
            await self._notify_declared_dead()
            await self.spread_once(to_successor=has_news and not had_news)
            if has_news or trio.current_time() < early[0] + _AMONG * interval:
                await trio.sleep(interval)
            else:  # only old updates are left, so a new one need not wait for the end of the interval
                with trio.move_on_after(interval):
                    await self._wakeup.wait_until_set()
                    early.append(trio.current_time())
            had_news = has_news
            self._context.broadcasting.sent()

    def wake(self) -> None:
        """Check for updates to send."""
        self._wakeup.set()

    async def spread_once(self, *, fanout: int | None = None, to_successor: bool = False) -> None:
        """Send updates to ``fanout`` members (default: from the profile), one of them the successor if asked to."""
        for member in self._receivers(fanout or self._context.profile.gossip_fanout, to_successor=to_successor):
            if not self._has_updates:
                return
            if self._membership.leaving:  # there may be no time for the rumours queued before our departure
                await self._context.sender.send_own_record(to=member)
            else:
                await self._context.sender.gossip(to=member)

    def _receivers(self, count: int, *, to_successor: bool) -> list[Member]:
        first = self._membership.records.successors(count) if to_successor else []
        others = self._membership.records.sample(
            self._context.rng, count - len(first), lambda m: m not in first and self._receives_gossip(m)
        )
        return [*first, *others]

    async def _notify_declared_dead(self) -> None:
        while self._declared_dead:
            member = self._membership.get(self._declared_dead.popleft())
            if member is not None and member.status is Status.DEAD:
                await self._context.sender.gossip(to=member)
                return

    @property
    def _is_idle(self) -> bool:
        return not self._declared_dead and (not self._has_updates or self._membership.alone)

    @property
    def _has_updates(self) -> bool:
        return bool(self._membership.rumours or self._context.broadcasting.broadcasts.queue)

    def _receives_gossip(self, member: Member) -> bool:
        if member.status is not Status.DEAD:
            return member.status.active
        # A dead member receives gossip for a while, so that one that is alive can refute its death.
        return trio.current_time() - self._membership.gone_since(member.name) < self._context.profile.gossip_to_dead

    def _on_change(self, _change: Change) -> None:
        self.wake()
