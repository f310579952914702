"""Tests a member on behalf of another one, the prober, which has had no answer from it: SWIM's indirect probe.

If the member answers this node, only the link between the other two is broken, and the member is not suspected.

    the prober sends   this node                            and replies
    `PingRequest`      pings the member                     `Ack`; or `Nack` after the request's ``budget`` in seconds
    `RefusalQuery`     connects to the member's TCP port    whether it was refused, which suggests a dead process

A request names the member, and this node takes the address from its own table. So no sender can direct packets to a
third party.
"""

import logging
from typing import Final

import trio

from swimring.duties import open_duties
from swimring.identity import NodeId
from swimring.swim import Member, Nack, Ping, PingRequest, RefusalAnswer, RefusalQuery
lazy from swimring.net import Network

from .context import Context
from .packet_sender import ReceivedPacket

_log = logging.getLogger("swimring.gossip")
_RELAY_LIMIT: Final = 64


class IndirectProber:
    """The task that serves the probe requests of other members: at most 64 at once; it drops further requests."""

    def __init__(self, context: Context) -> None:
        self._membership = context.observed.membership
        self._context = context
        # A prober that is slow itself asks for a longer wait, up to this one. The cap keeps a request that asks for
        # more from occupying one of the 64 places for long.
        self._longest_budget = context.profile.relay_budget * (context.profile.health_limit + 1)
        self._requests, self._pending = trio.open_memory_channel["ReceivedPacket"](_RELAY_LIMIT)

    def queue_request(self, request: ReceivedPacket) -> None:
        """Queue a `PingRequest` or a `RefusalQuery`."""
        try:
            self._requests.send_nowait(request)
        except trio.WouldBlock:
            _log.debug("too many probe requests: the one of %s is dropped", request.envelope.source)

    async def run(self) -> None:
        """Serve requests until cancelled."""
        limit = trio.CapacityLimiter(_RELAY_LIMIT)
        async with open_duties() as nursery:
            async for request in self._pending:
                if limit.available_tokens:
                    nursery.start_soon(self._serve, request, limit)

    async def _serve(self, request: ReceivedPacket, limit: trio.CapacityLimiter) -> None:
        async with limit:
            match request.envelope.message:
                case PingRequest(target=target, budget=budget):
                    await self._ping(request, target, budget)
                case RefusalQuery(target=target):
                    await self._try_port(request, target)

    async def _ping(self, request: ReceivedPacket, target: NodeId, budget: float) -> None:
        member = self._current_member(target)
        if member is None:
            await self._context.sender.reply(Nack(), to=request)
            return
        with self._context.pending_probes.open(target) as probe:
            await self._context.sender.send(
                Ping(checksum=self._membership.checksum), to=member, sequence=probe.sequence
            )
            with trio.move_on_after(min(budget, self._longest_budget)):
                await probe.acked.wait()
            if not probe.acked.is_set():
                # The nack shows the prober that its own network works.
                await self._context.sender.reply(Nack(), to=request)
                with trio.move_on_after(self._context.profile.probe_interval):
                    await probe.acked.wait()  # a late ack is still useful to the prober
        if probe.acked.is_set():
            await self._context.sender.reply(self._membership.ack(), to=request)

    async def _try_port(self, request: ReceivedPacket, target: NodeId) -> None:
        member = self._current_member(target)
        if member is None:
            return
        answer = RefusalAnswer(
            refused=await is_refused(self._context.network, member, patience=self._context.profile.probe_timeout)
        )
        await self._context.sender.reply(answer, to=request)

    def _current_member(self, target: NodeId) -> Member | None:
        """Return the record of ``target``; None if it is unknown, or another process has its name."""
        member = self._membership.get(target.name)
        return member if member is not None and member.id == target else None


async def is_refused(network: Network, member: Member, *, patience: float) -> bool:
    """Return whether a connection to ``member`` is refused: its machine is up, and no process listens.

    Silence for ``patience`` seconds, and any other failure, is not a refusal.
    """
    with trio.move_on_after(patience):
        try:
            stream = await network.connect(member.address)
        except ConnectionRefusedError:
            return True
        except OSError:
            return False
        await trio.aclose_forcefully(stream)
    return False
