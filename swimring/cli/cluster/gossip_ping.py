"""Tests for ``swimring doctor`` whether the datagrams of gossip get through, from a machine outside the cluster.

A firewall may pass TCP and drop UDP, or drop only large datagrams. Nodes then join, and declare each other dead later.
A member answers the ping of any sender that has the secret, and pings others on request. So `GossipPinger` sends three
kinds of datagrams at once, and tells their answers apart by the range of their sequence numbers:

    from 1        small pings             does UDP reach this member?
    from 1,000    pings of the full size  does the path carry the largest datagram?
    from 2,000    requests to ping        does this member reach the others?
"""

import secrets
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import anyio

from swimring._internal.platforms import Feature, has
from swimring.admin.inspection.doctor_checks import LARGEST, PINGS
from swimring.gossip import PacketCodec
from swimring.identity import Address, NodeId
from swimring.net import SystemHost
from swimring.security import Keyring, Sealing
from swimring.swim import Ack, BytesRefused, Envelope, Member, Message, Nack, Ping, PingRequest

MOST_TARGETS: Final = 16
"""Members that each member is asked to ping."""
_PATIENCE: Final = 1.5
_RELAY_BUDGET: Final = 0.8
"""Seconds after which a member reports that a relayed ping was not answered."""
_RELAY_ATTEMPTS: Final = 2
"""A single lost datagram does not mean that the path is closed."""
_FIRST_LARGE: Final = 1_000
_FIRST_RELAYED: Final = 2_000
_MTU_OPTIONS: Final = {socket.AF_INET: (socket.IPPROTO_IP, 14), socket.AF_INET6: (socket.IPPROTO_IPV6, 24)}
"""IP_MTU and IPV6_MTU of Linux, which have no names in `socket`. Elsewhere these numbers mean other options."""


@dataclass(slots=True)
class PingReply:
    """Answers of one member.

    Attributes:
        small: number of answered small pings.
        large: number of answered pings with the size of the largest datagram.
        mtu: MTU of the path, if the kernel has measured it after the pings.
        reached: names of the members that answered relayed pings.
        missed: names of those that did not.
    """

    small: int = 0
    large: int = 0
    mtu: int | None = None
    reached: set[str] = field(default_factory=set)
    missed: set[str] = field(default_factory=set)


class GossipPinger:
    """Pings the members of one cluster."""

    def __init__(self, cluster: str, keys: tuple[bytes, ...] | None) -> None:
        """Encrypt the datagrams with the `keys` of the cluster; None for a cluster without a secret."""
        keyring = None if keys is None else Keyring(keys)
        self._codec = PacketCodec(cluster=cluster, host=SystemHost(), keyring=keyring, sealing=Sealing.REQUIRE)
        self._me = NodeId(f"doctor-{secrets.token_hex(4)}", 1)

    async def ping(
        self, member: Member, address: Address, others: Sequence[Member], *, largest: int = LARGEST
    ) -> PingReply:
        """Ping `member` with small datagrams and those of `largest` bytes, and let it ping the first 16 of `others`."""
        reply = PingReply()
        others = others[:MOST_TARGETS]
        try:
            async with await anyio.create_connected_udp_socket(address.host, address.port) as udp:
                mtu_before = _path_mtu(udp)
                await self._exchange(udp, self._datagrams(member, others, largest), others, reply)
                reply.mtu = _path_mtu(udp)
                if reply.mtu != mtu_before and not reply.large:
                    # A router has dropped the large pings and reported its limit. Further ones go in fragments.
                    reply = PingReply(mtu=reply.mtu)
                    await self._exchange(udp, self._datagrams(member, others, largest), others, reply)
        except OSError, UnicodeError, anyio.BrokenResourceError, anyio.ClosedResourceError:
            pass  # no process listens there, or the address is invalid: the reply is that of a silent member
        reply.missed -= reply.reached
        return reply

    def _datagrams(self, member: Member, others: Sequence[Member], largest: int) -> Iterator[bytes]:
        for number in range(1, PINGS + 1):
            yield self._codec.write_datagram(self._envelope(member, Ping(), number))
        for number in range(_FIRST_LARGE, _FIRST_LARGE + PINGS):
            yield self._codec.write_padded_ping(self._envelope(member, Ping(), number), size=largest)
        for number, other in enumerate(list(others) * _RELAY_ATTEMPTS, start=_FIRST_RELAYED):
            request = PingRequest(target=other.id, budget=_RELAY_BUDGET)
            yield self._codec.write_datagram(self._envelope(member, request, number))

    def _envelope(self, member: Member, message: Message, number: int) -> Envelope:
        return Envelope(source=self._me, incarnation=1, destination=member.id, sequence=number, message=message)

    async def _exchange(
        self, udp: anyio.abc.ConnectedUDPSocket, datagrams: Iterator[bytes], others: Sequence[Member], reply: PingReply
    ) -> None:
        """Send all ``datagrams``, and count their answers in ``reply`` until all have come or the time is over."""
        for datagram in datagrams:
            with suppress(OSError, anyio.BrokenResourceError):
                await udp.send(datagram)
        counted = set[int]()  # the network may duplicate an answer
        with anyio.move_on_after(_PATIENCE):
            while not (reply.small == reply.large == PINGS and len(reply.reached) == len(others)):
                try:
                    envelope = self._codec.read_datagram(await udp.receive())
                except BytesRefused, anyio.BrokenResourceError:
                    continue
                if envelope.sequence >= _FIRST_RELAYED:
                    if not others:
                        continue
                    target = others[(envelope.sequence - _FIRST_RELAYED) % len(others)]
                    if isinstance(envelope.message, Ack):
                        reply.reached.add(target.name)
                    elif isinstance(envelope.message, Nack):
                        reply.missed.add(target.name)
                elif envelope.sequence not in counted:
                    counted.add(envelope.sequence)
                    if envelope.sequence < _FIRST_LARGE:
                        reply.small += 1
                    else:
                        reply.large += 1


def _path_mtu(udp: Any) -> int | None:
    raw = udp.extra(anyio.abc.SocketAttribute.raw_socket, None)  # noqa: S610 - not Django's `extra`
    if raw is None or not has(Feature.PATH_MTU):
        return None
    try:
        return int(raw.getsockopt(*_MTU_OPTIONS[raw.family]))
    except OSError:
        return None
