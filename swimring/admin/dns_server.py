"""The sockets of ``swimring run --dns``, by which programs without swimring find the nodes of a service by name.

This file receives queries over UDP and TCP (RFC 1035, RFC 7766), and `DnsZone` answers them. The port is open to
strangers, so only allowed networks get an answer, and the queries and connections in progress are bounded.
"""

import logging
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Any, Final

import trio

from swimring.net.platforms import IP_PKTINFO

lazy from .dns_zone import DnsZone

MOST_AT_ONCE: Final = 128
"""Queries over UDP that wait for an answer, and as many connections. Further ones are dropped; clients ask again."""
IDLE_AFTER: Final = 5.0
"""Seconds that a connection has for each query and its answer."""
_MAX_QUERY: Final = 4096
_ANY_INTERFACE: Final = bytes(4)

_log = logging.getLogger("swimring.dns")


class _Server:
    def __init__(self, zone: DnsZone, allowed: Sequence[IPv4Network | IPv6Network]) -> None:
        self._zone = zone
        self._allowed = allowed
        self._queries = self._connections = 0

    def _allows(self, host: str) -> bool:
        """Return whether to answer. Others get nothing: a forged sender would have the answer sent to its victim."""
        address = ip_address(host.partition("%")[0])
        address = getattr(address, "ipv4_mapped", None) or address
        return address.is_loopback or any(address in network for network in self._allowed)

    async def _respond(self, query: bytes, *, is_datagram: bool) -> bytes | None:
        try:
            return await self._zone.respond(query, is_datagram=is_datagram)
        except Exception:  # noqa: BLE001 - no query may end the node
            _log.exception("a query has no answer", extra={"event": "dns.failed"})
            return None

    async def serve_datagrams(self, bound: trio.socket.SocketType) -> None:
        async def answer(query: bytes, sender: Any, received: list[tuple[int, int, bytes]]) -> None:
            if (response := await self._respond(query, is_datagram=True)) is not None:
                # Trio lets only one task wait for a full send buffer. The answers of the others are dropped.
                with suppress(OSError, trio.BusyResourceError):
                    await bound.sendmsg([response], [*map(_as_source, received)], 0, sender)
            self._queries -= 1

        async with trio.open_nursery() as nursery:
            while True:
                sender: Any
                # ``received`` is the ancillary data: the address to which the query was sent, in up to 32 bytes.
                query, received, _, sender = await bound.recvmsg(_MAX_QUERY, socket.CMSG_SPACE(32))
                if self._queries < MOST_AT_ONCE and self._allows(sender[0]):
                    self._queries += 1
                    nursery.start_soon(answer, query, sender, received)

    async def serve_connection(self, stream: trio.SocketStream) -> None:
        self._connections += 1
        with suppress(OSError, EOFError, trio.BrokenResourceError, trio.TooSlowError):
            while self._connections <= MOST_AT_ONCE and self._allows(stream.socket.getpeername()[0]):
                with trio.fail_after(IDLE_AFTER):
                    size = int.from_bytes(await _receive(stream, 2))  # over TCP, each message begins with its length
                    query = await _receive(stream, size) if size <= _MAX_QUERY else b""
                    if (response := await self._respond(query, is_datagram=False)) is None:
                        break
                    await stream.send_all(len(response).to_bytes(2) + response)
        self._connections -= 1


def report_destinations(udp: socket.socket) -> None:
    """Let the kernel report to which address each query was sent.

    A socket on 0.0.0.0 would answer from whichever address the route has. Clients drop an answer that does not come
    from the address that they have asked (RFC 2181, section 4.1).

    Call it before ``bind``: the kernel records that address when a query arrives, which may be while the node starts.
    """
    if udp.family == socket.AF_INET6:
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    elif IP_PKTINFO is not None:
        udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)


def _as_source(destination: tuple[int, int, bytes]) -> tuple[int, int, bytes]:
    """Return the ``in_pktinfo`` or ``in6_pktinfo`` of a query for its answer, which may leave by any interface."""
    level, kind, info = destination
    if level == socket.IPPROTO_IPV6:
        return level, kind, info[:16] + _ANY_INTERFACE  # the address, then the interface
    return level, kind, _ANY_INTERFACE + info[4:]  # the interface, then two addresses


async def _receive(stream: trio.SocketStream, size: int) -> bytes:
    received = b""
    while len(received) < size:
        if not (more := await stream.receive_some(size - len(received))):
            raise EOFError
        received += more
    return received


@asynccontextmanager
async def open_dns_server(
    zone: DnsZone, udp: socket.socket, tcp: socket.socket, allowed: Sequence[IPv4Network | IPv6Network]
) -> AsyncIterator[None]:
    """Answer on two bound sockets while the block runs: clients on loopback, and those of the ``allowed`` networks."""
    server = _Server(zone, allowed)
    report_destinations(udp)
    tcp.listen()
    with trio.socket.from_stdlib_socket(udp) as datagrams, trio.socket.from_stdlib_socket(tcp) as listening:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve_datagrams, datagrams, name="swimring dns")
            await nursery.start(trio.serve_listeners, server.serve_connection, [trio.SocketListener(listening)])
            yield
            nursery.cancel_scope.cancel()
