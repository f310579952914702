"""Tells all members which call has blocked this node's event loop, while that loop is still blocked.

A handler that computes without end stops the whole node, also its gossip. The others will declare it dead and repeat
the call elsewhere, unless they learn the cause: see `swimring.swim.stall_reports`.

This code runs in the thread that watches the loop, and the loop may go on at any moment. So it shares no socket and no
counter of nonces with the loop, and it only reads the loop's tables.
"""

import socket
from contextlib import suppress

from swimring.identity import Address
from swimring.security import Sealer
from swimring.swim import Envelope, Membership, Stalled

from .packet_codec import PacketCodec
from .resolver import Resolver


class StallReporter:
    """The sender of one node's reports."""

    def __init__(self, membership: Membership, codec: PacketCodec, resolver: Resolver) -> None:
        self._membership = membership
        self._codec = codec
        self._resolver = resolver
        self._sealer: Sealer | None = None
        """One for all reports: a new salt for each would push other senders out of the receivers' replay windows."""

    def send(self, call: Stalled) -> None:
        """Send one datagram to each active member. Failures are ignored, since the report is repeated."""
        datagram = self.encode(call)
        receivers = self.receivers()
        for family in (socket.AF_INET, socket.AF_INET6):
            with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sender:
                sender.settimeout(0)  # the loop joins this thread before a fork, so it must never wait here
                for address in receivers:
                    family_of_address = socket.AF_INET6 if ":" in address.host else socket.AF_INET
                    if family_of_address == family:
                        with suppress(OSError):
                            sender.sendto(datagram, (address.host, address.port))

    def encode(self, call: Stalled) -> bytes:
        """Return the datagram for all members."""
        if self._codec.seals and self._sealer is None:
            self._sealer = self._codec.new_sealer()
        me = self._membership.me
        envelope = Envelope(source=me.id, incarnation=me.incarnation, message=call)
        return self._codec.write_datagram(envelope, self._sealer)

    def receivers(self) -> list[Address]:
        """Return the numeric addresses of the other active members, as far as they need no look-up."""
        me = self._membership.me.name
        members = list(self._membership.records.values())  # `Membership.members` would fill a cache of the loop
        others = [member for member in members if member.status.active and member.name != me]
        found = [self._resolver.cached(member.address) for member in others]
        return [address for address in found if address is not None]
