"""Lets a node take over its keys in steps, and carries out two commands of operators: ``uncordon`` and ``evict``.

A node that gained all its keys at once would get all their states at once, and calls would wait for them. So it raises
its share of the keys step by step, which is called settling. It does so after it has joined, and after an operator has
ended its *cordon*, a time without keys. `GradualJoin` chooses the steps. This file tells it when the states of the last
step have arrived, by asking the members that had to send them.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import trio

from swimring.builtin import NAMESPACE
from swimring.errors import CallError, ConfigError, NodeClosed, Unreachable
from swimring.gossip import Gossiper
from swimring.placement import GradualJoin, Rebalancer
from swimring.ring import ranges_of
from swimring.service import builtin_api
from swimring.swim import FULL_SHARE, Phase
from swimring.wakeup import Wakeup

from .serving_state import ServingStateWriter

type AskMember = Callable[[str, dict[str, Any]], Awaitable[Any]]

_MEMBERS_ASKED: Final = 3


class Operations:
    """Settles one node, and carries out the commands of operators on it."""

    def __init__(
        self,
        gossiper: Gossiper,
        *,
        rebalancer: Rebalancer,
        serving_state: ServingStateWriter,
        publish_ring: Callable[[], None],
        gradual: bool | None,
        ask_member: AskMember,
    ) -> None:
        """``ask_member`` sends an idempotent message to the member of that name and returns its answer."""
        self._gossiper = gossiper
        self._rebalancer = rebalancer
        self._serving_state = serving_state
        self._ask_member = ask_member
        self._uncordoned = Wakeup()
        self.settling: Final = GradualJoin(
            gossiper,
            gradual=gradual,
            wait_change=self._wait_rings_changed,
            wait_brought=self._wait_transfers_done,
            publish=publish_ring,
        )
        """Takes over the keys of this node in steps."""

    async def evict(self, name: str) -> None:
        """Declare a member dead. The caller has checked the access file."""
        await trio.lowlevel.checkpoint()
        if name == self._gossiper.me.name:
            raise ConfigError("node", name, "a node cannot evict itself: ask another one, or drain it")
        if not self._gossiper.evict(name):
            raise Unreachable(f"no member named {name!r} takes part", owner=name)

    async def uncordon(self) -> None:
        """Own keys again."""
        if await self._serving_state.enter(Phase.SERVING, share=self.settling.first_share):
            self._uncordoned.set()

    # ---------------------------------------------------------------------------------- taking over keys in steps

    async def settle(self) -> None:
        """Take over all keys step by step, after joining and after each cordon, until cancelled.

        If the other members have held this node's place while it restarted, it takes over all keys at once.
        """
        with suppress(NodeClosed):
            # `hold` is the setting `restart_hold`: the seconds for which the others reserve the place of this node.
            if self.settling.share < FULL_SHARE and self._serving_state.current.hold and await self._ranges_were_held():
                await self.settling.take_everything()
            while True:
                await self.settling.run()
                await self._uncordoned.wait()

    async def _ranges_were_held(self) -> bool:
        """Return whether the other members have reserved this node's place on the rings. The first answer decides."""
        me = self._gossiper.me.name
        others = [member for member in self._rebalancer.snapshot.members.values() if member.name != me]
        for member in others[:_MEMBERS_ASKED]:
            try:
                seconds = await self._ask_member(member.name, {"ns": NAMESPACE, "cmd": "kept", "name": me})
            except CallError:
                continue
            return isinstance(seconds, int | float) and seconds > 0
        return False

    async def _wait_transfers_done(self) -> None:
        """Wait until the members with state from which this node has taken over keys have no transfers left."""
        me = self._gossiper.me
        mine = set(me.metadata.services)
        rings = {self._rebalancer.ring(service) for service in mine}
        # Before this node took a range of the ring, the next node on the ring owned it. So that one has its states.
        followers: set[str] = set()
        for ring in rings:
            for position, _ in ranges_of(ring, me.name):
                followers.update(ring.owners_at(position, 2))
        async with trio.open_nursery() as nursery:
            for member in self._rebalancer.snapshot.members.values():
                serving_state = member.metadata.serving_state
                has_state = member.name != me.name and serving_state.stateful
                # A member that is cordoned or drains is on no ring, but may still be sending the states that it had.
                may_bring = member.name in followers or serving_state.phase != Phase.SERVING
                if has_state and may_bring and not mine.isdisjoint(member.metadata.services):
                    nursery.start_soon(self._wait_transfers_of, member.name)

    async def _wait_transfers_of(self, name: str) -> None:
        """Wait until the member ``name`` has offered all states that it owes, and so answers ``brought``."""
        with suppress(CallError, NodeClosed):
            await self._ask_member(name, builtin_api.brought.message())

    async def _wait_rings_changed(self) -> None:
        await self._rebalancer.wait_changed(self._rebalancer.sequence)
