"""Sends datagrams to members, and fills their spare bytes with news: the *piggybacking* of SWIM.

Rumours and broadcasts wait in queues until they have been sent often enough.
`_envelope` packs a datagram up to its *budget* of bytes, in this order:

    1. the message itself, such as a ping
    2. this node's own record, for `send_own_record`
    3. the receiver's record if that does not say "alive", so that the receiver can *refute* it
    4. rumours from the queue, which leave a share of the space to
    5. broadcasts

Invariant: an address that is not a member's gets no news, and no more bytes than it has sent. Otherwise a request with
a forged source would turn this node into an amplifier.

In a cluster with a secret, the codec *seals* each datagram: it encrypts it, with a counter and the time. A sender
whose key this node lacks gets a *key hint*, an answer that is sealed with a key that this node does have.

A record that calls a member suspect or dead is an *accusation*. The member refutes it by spreading a newer record of
itself, with a higher incarnation number.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Final

import trio

from swimring._internal.value_class import value_class
from swimring.identity import Address, NodeId
from swimring.swim import (
    Ack,
    Envelope,
    Gossip,
    KeyMissing,
    Member,
    Message,
    Profile,
    Rumour,
    Status,
    budget_between,
    carries_broadcasts,
    space_for_broadcasts,
    space_for_rumours,
)
lazy from swimring.net import Datagrams

from .broadcasts import Broadcasting
from .observed_membership import ObservedMembership
from .packet_codec import PacketCodec
from .resolver import Resolver

_log = logging.getLogger("swimring.gossip")
_HINT_INTERVAL: Final = 1.0
_HINTED_LIMIT: Final = 1024
_WAITING_LIMIT: Final = 64
"""Messages that may wait for the look-up of a host name. Further ones are dropped."""


@dataclass(slots=True)
class PacketCounters:
    """Traffic of the datagram port."""

    datagrams_sent: int = 0
    bytes_sent: int = 0
    datagrams_received: int = 0
    bytes_received: int = 0
    packets: Counter[tuple[str, str]] = field(default_factory=Counter)

    def received(self, size: int, message: Message | None) -> None:
        """Count a received datagram; ``message`` is None if it was rejected."""
        self.datagrams_received += 1
        self.bytes_received += size
        self.packets["in", "refused" if message is None else type(message).__name__] += 1

    def sent(self, size: int, message: Message) -> None:
        """Count a sent datagram."""
        self.datagrams_sent += 1
        self.bytes_sent += size
        self.packets["out", type(message).__name__] += 1


@value_class
class ReceivedPacket:
    """An envelope received in a datagram.

    Attributes:
        envelope: the decoded envelope.
        source: the address from which it was sent.
        size: size of the datagram in bytes.
    """

    envelope: Envelope
    source: Address
    size: int


class PacketSender:
    """Sends messages to members.

    The receive loop also sends, and it must not wait for a name look-up: `reply`, `send_own_record` and `gossip` never
    do. A message to an unresolved host name is encoded after the look-up, since receivers treat an old seal as a
    replay. If the look-up fails, its rumours count as sent, as they do when a datagram is lost.
    """

    def __init__(
        self,
        *,
        observed: ObservedMembership,
        broadcasting: Broadcasting,
        datagrams: Datagrams,
        resolver: Resolver,
        codec: PacketCodec,
        profile: Profile,
    ) -> None:
        """Send through ``datagrams`` what ``codec`` encodes."""
        self._membership = observed.membership
        self._broadcasting = broadcasting
        self._datagrams = datagrams
        self._resolver = resolver
        self._codec = codec
        self._profile = profile
        self._hinted: dict[Address, float] = {}
        """When each address may get its next `send_key_hint`."""
        self._sequence = 0
        # The two ends of the queue for `run`. Each item is the function that sends, and the member whose name it
        # awaits.
        self._unresolved, self._pending = trio.open_memory_channel[
            "tuple[Callable[[Member], Awaitable[None]], Member]"
        ](_WAITING_LIMIT)
        self.traffic = PacketCounters()

    async def run(self) -> None:
        """Send the queued messages to members whose host names have to be looked up first, until cancelled."""
        async for send, member in self._pending:
            await self._resolver.look_up(member.address)
            await send(self._membership.get(member.name) or member)  # its record may have changed meanwhile

    def next_sequence(self) -> int:
        """Return a new sequence number for a request."""
        self._sequence += 1
        return self._sequence

    async def send(self, message: Message, *, to: Member, sequence: int = 0) -> bool:
        """Send to a known member, with rumours. Return False if the network did not accept the datagram."""
        await self._resolver.look_up(to.address)
        return await self._transmit(message, self._encode(message, to=to.id, sequence=sequence, known=to), to.address)

    async def send_own_record(self, *, to: Member) -> None:
        """Send this node's record to a known member, before all other rumours."""
        await self._send_or_queue(self._send_own_record, to)

    async def _send_own_record(self, to: Member) -> None:
        me = (Rumour(member=self._membership.me),)
        envelope = self._envelope(Gossip(), to=to.id, sequence=0, known=to, first=me)
        await self._transmit(envelope.message, self._codec.write_datagram(envelope), to.address)

    async def reply(self, message: Message, *, to: ReceivedPacket) -> bool:
        """Answer to the source address of a request, with rumours only if it is the address of a known member.

        Other senders get at most as many bytes as they sent, or no answer, so that forged requests are not amplified.
        """
        asker = to.envelope.source
        sequence = to.envelope.sequence
        known = self._membership.get(asker.name)
        if known is not None and known.generation > asker.generation:
            asker = known.id  # another process has taken over the name: address the answer to that one
        if known is not None and to.source in (known.address, self._resolver.cached(known.address)):
            payload = self._encode(message, to=asker, sequence=sequence, known=known)
            return await self._transmit(message, payload, to.source)
        # The asker is a stranger. An ack usually reports a checksum of the members and this node's delay: not to it.
        bare = Ack() if isinstance(message, Ack) else message
        payload = self._encode(bare, to=asker, sequence=sequence, known=None)
        return len(payload) <= to.size and await self._transmit(bare, payload, to.source)

    async def gossip(self, *, to: Member) -> None:
        """Send rumours and broadcasts, if there are any for ``to``."""
        await self._send_or_queue(self._send_gossip, to)

    async def _send_gossip(self, to: Member) -> None:
        envelope = self._envelope(Gossip(), to=to.id, sequence=0, known=to)
        if envelope.rumours or envelope.broadcasts:
            await self._transmit(envelope.message, self._codec.write_datagram(envelope), to.address)

    async def send_key_hint(self, at: Address, *, at_most: int) -> None:
        """Answer a sender whose key we lack with a message under our key: at most ``at_most`` bytes, once a second."""
        now = trio.current_time()
        if now < self._hinted.get(at, now):
            return
        if len(self._hinted) >= _HINTED_LIMIT:
            self._hinted.clear()
        self._hinted[at] = now + _HINT_INTERVAL
        me = self._membership.me
        envelope = Envelope(source=me.id, incarnation=me.incarnation, destination=None, message=KeyMissing())
        payload = self._codec.write_datagram(envelope)
        if len(payload) <= at_most:
            await self._transmit(envelope.message, payload, at)

    def _encode(self, message: Message, *, to: NodeId, sequence: int, known: Member | None) -> bytes:
        return self._codec.write_datagram(self._envelope(message, to=to, sequence=sequence, known=known))

    def _envelope(
        self, message: Message, *, to: NodeId, sequence: int, known: Member | None, first: tuple[Rumour, ...] = ()
    ) -> Envelope:
        """Pack ``message`` with news. ``known`` is the receiver's record, or None for a stranger, which gets none."""
        me = self._membership.me
        # By this hash the receiver notices that its record of this node is out of date.
        contents = None if known is None or self._membership.leaving else me.summary.contents
        envelope = Envelope(
            source=me.id,
            incarnation=me.incarnation,
            destination=to,
            sequence=sequence,
            message=message,
            rumours=first,
            contents=contents,
        )
        if known is None:
            return envelope
        budget = budget_between(me.name, to.name, self._profile) - self._codec.overhead
        space = space_for_rumours(envelope, budget=budget)
        accused = self._accusation_of(known, space)
        if accused is not None:
            first += (accused,)
            space -= len(accused.encoded)
        # Dead members receive rumours, so that they can refute. They get broadcasts once they are back.
        can_receive = carries_broadcasts(message) and known.status.active
        share = self._broadcasting.broadcasts.queue.share(space) if can_receive else 0
        more = self._membership.rumours.take(
            budget=space - share,
            limit=self._membership.retransmit_limit,
            receiver=known.name,
            besides=tuple([rumour.member.name for rumour in first]) if first else (),
        )
        if accused or more:
            envelope = envelope.with_rumours((*first, *more))
        return self._with_broadcasts(envelope, receiver=known.name, budget=budget) if share else envelope

    def _with_broadcasts(self, envelope: Envelope, *, receiver: str, budget: int) -> Envelope:
        chosen = self._broadcasting.broadcasts.queue.take(
            budget=space_for_broadcasts(envelope, budget=budget),
            limit=self._membership.retransmit_limit,
            receiver=receiver,
        )
        self._broadcasting.sent()
        return replace(envelope, broadcasts=tuple(chosen))

    def _accusation_of(self, receiver: Member, space: int) -> Rumour | None:
        # Lifeguard's buddy system: every message to a suspect carries the accusation, so that it can refute at once.
        record = self._membership.get(receiver.name)
        if record is None or record.status is Status.ALIVE:
            return None
        accused = Rumour(member=record)  # without an accuser: the datagram may lack space for a second name
        return accused if len(accused.encoded) <= space else None

    async def _send_or_queue(self, send: Callable[[Member], Awaitable[None]], to: Member) -> None:
        if self._resolver.cached(to.address) is not None:
            await send(to)
            return
        try:
            self._unresolved.send_nowait((send, to))
        except trio.WouldBlock:
            _log.debug("nothing is sent to %s: too many names are being looked up", to.address.host)

    async def _transmit(self, message: Message, payload: bytes, to: Address) -> bool:
        try:
            await self._datagrams.send(payload, await self._resolver.numeric(to))
        except OSError as error:
            _log.debug("a datagram to %s could not be sent: %s", to, error)
            return False
        self.traffic.sent(len(payload), message)
        return True
