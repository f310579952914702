"""The check that a node's name is free, made before the node sends its own record to any member.

A record with a greater generation replaces that of a living node of the same name, which then has to stop. A node that
joins therefore first looks for its name in the state of a member. If another address has it, that address is pinged:

- It answers: this node stops with `NameConflict`, and the living node goes on. If the living node is draining, this
  node waits until it has gone.
- It does not answer: it was an earlier life of this node, whose name this node takes over.

`PushPull` finds the holder of the name, and the task here pings it. After the first exchange the name belongs to this
node. If two nodes of one name meet later, for example after a partition, the older generation stops.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable

import trio

from swimring.errors import NameConflict
from swimring.identity import NodeId
from swimring.swim import Member, Membership, Phase, Profile, Status, Summary

_log = logging.getLogger("swimring.gossip")


class NameHeld(Exception):
    """The state of a member has an active record of this node's name at another address."""

    def __init__(self, holder: Member) -> None:
        """Stop the exchange because of ``holder``."""
        super().__init__(holder)
        self.holder = holder


class NameCheck:
    """Whether this node may send its record, and the task that finds out."""

    def __init__(self, membership: Membership, profile: Profile) -> None:
        self._membership = membership
        self._profile = profile
        self._settled = False
        self._holder: Member | None = None
        self._contested = trio.Event()
        self._freed = trio.Event()

    @property
    def is_open(self) -> bool:
        """Whether the name is still to be checked: no member may receive this node's record yet."""
        return not self._settled and self._membership.joining

    @property
    def placeholder(self) -> Summary:
        """A summary for the first digest: any record of the name is newer, so that the other side sends it."""
        return Summary(name=self._membership.me.name, generation=0, incarnation=0, status=Status.ALIVE, contents=0)

    def check(self, records: Iterable[Member]) -> None:
        """Look for the name in the state of a member; it belongs to this node if no other address has it.

        Raises:
            NameHeld: another address has the name.
        """
        me = self._membership.me
        for record in records:
            if record.name == me.name and record.status.active and record.address != me.address and self.is_open:
                raise NameHeld(record)
        self._settled = True

    def is_disputed_by(self, digest: Iterable[Summary]) -> bool:
        """Return whether ``digest`` has an active record of the name that may be at another address."""
        me = self._membership.me.summary
        # A digest has no addresses, but ``contents`` is a hash that covers the address. Generation 0 is no real record:
        # it is the `placeholder` of another node that joins under this name.
        return any(
            each.name == me.name and each.status.active and each.generation and each.contents != me.contents
            for each in digest
        )

    def may_answer(self, asker: NodeId) -> bool:
        """Return whether to answer a ping of ``asker``. Of two nodes that join under one name, only the older does."""
        me = self._membership.me
        return asker.name != me.name or not self.is_open or me.generation <= asker.generation

    def contest(self, holder: Member) -> None:
        """Let the task ping ``holder``."""
        if not self._settled:
            self._holder = holder
            self._contested.set()

    async def wait_free(self) -> bool:
        """Wait for the result if a holder of the name was found. Return whether there was one."""
        if self._holder is None:
            return False
        await self._freed.wait()
        self._holder = None
        return True

    async def run(self, ping: Callable[[Member], Awaitable[bool]]) -> None:
        """Wait for a holder of the name, and then until it is gone.

        Raises:
            NameConflict: the holder is alive and stays.
        """
        await self._contested.wait()
        holder = self._holder
        assert holder is not None
        is_waiting = False
        while await self._answers(holder, ping):
            if holder.metadata.serving_state.phase != Phase.DRAINING:
                raise NameConflict(
                    f"the name {holder.name} is taken by a living node at {holder.address}: give this one another name"
                )
            if not is_waiting:
                is_waiting = True
                _log.warning(
                    "%s at %s is leaving; this node waits for its name",
                    holder.name,
                    holder.address,
                    extra={"event": "member.name_wait", "peer": holder.name},
                )
            await trio.sleep(self._profile.probe_interval)
        self._settled = True
        self._freed.set()

    async def _answers(self, holder: Member, ping: Callable[[Member], Awaitable[bool]]) -> bool:
        """Return whether ``holder`` answers a ping within one probe interval, as any living member has to."""
        with trio.move_on_after(self._profile.probe_interval):
            try:
                return await ping(holder)
            except ConnectionRefusedError:
                return False
        return False
