"""Trio's sockets and name look-ups on a simulated network, by the two hooks that Trio has for this.

A socket belongs to the host of the task that creates it. Hosts are names, but programs parse what they get from
`getaddrinfo` and `getpeername`, so each host also has an IPv4 address.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import os
import socket
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Self

import trio

from swimring.identity import Address
from swimring.testing.runtime.determinism_guard import is_answering
from swimring.testing.runtime.task_gate import current_host

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from .sockets import SimulatedDatagrams, SimulatedListener
    from .streams import SimulatedStream

TEST_HOST: Final = "test"
"""The host of the sockets of tasks that belong to no node or process."""

_ANY: Final = "0.0.0.0"  # noqa: S104 - of a simulated host
_FIRST_ADDRESS: Final = ipaddress.IPv4Address("198.18.0.1")  # RFC 2544 reserves this range for tests
_PROTOCOLS: Final = {socket.SOCK_STREAM: socket.IPPROTO_TCP, socket.SOCK_DGRAM: socket.IPPROTO_UDP}
_TLS_HANDSHAKE: Final = b"\x16\x03"
_LARGEST_SEND: Final = 262_144


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _is_numeric(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True


@dataclass(frozen=True, slots=True, kw_only=True)
class HostSockets:
    """The ways in which one life of a host opens sockets."""

    name: str
    bind_listener: Callable[[Address], tuple[Address, SimulatedListener]]
    bind_datagrams: Callable[[Address], tuple[Address, SimulatedDatagrams]]
    connect: Callable[[Address], Awaitable[SimulatedStream]]


class SocketLayer(trio.abc.SocketFactory, trio.abc.HostnameResolver):
    """The source of sockets and addresses while a network is open; within `allow` they are real."""

    def __init__(self, resolve: Callable[[str], tuple[str, ...]], sockets_of: Callable[[str], HostSockets]) -> None:
        self._resolve_name = resolve
        self._sockets_of = sockets_of
        self._addresses = {"localhost": "127.0.0.1", "::1": "127.0.0.1"}
        self._hosts: dict[str, str] = {}

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Answer for Trio within the block."""
        factory = trio.socket.set_custom_socket_factory(self)
        resolver = trio.socket.set_custom_hostname_resolver(self)
        try:
            yield
        finally:
            trio.socket.set_custom_socket_factory(factory)
            trio.socket.set_custom_hostname_resolver(resolver)

    def outward(self, address: Address) -> tuple[str, int]:
        """Return ``address`` as a program sees it."""
        host = address.host
        if host not in self._addresses and not _is_numeric(host):
            self._addresses[host] = str(_FIRST_ADDRESS + len(self._hosts))
            self._hosts[self._addresses[host]] = host
        return self._addresses.get(host, host), address.port

    def inward(self, address: Any) -> Address:
        """Return the host and port that a program means by ``address``."""
        host = os.fsdecode(address[0]) or _ANY
        return Address(self._hosts.get(host) or self._resolve(host)[0], address[1])

    def _resolve(self, name: str) -> tuple[str, ...]:
        return (name,) if _is_numeric(name) else self._resolve_name(name)

    async def getaddrinfo(
        self,
        host: bytes | None,
        port: bytes | str | int | None,
        family: int = 0,
        type: int = 0,  # noqa: A002 - Trio's name
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        """Resolve a simulated host, or a name that `SimulatedNetwork.set_name` has set."""
        if not is_answering():
            return await trio.to_thread.run_sync(
                socket.getaddrinfo, host, port, family, type, proto, flags, abandon_on_cancel=True
            )
        await trio.lowlevel.checkpoint()
        name = host.decode() if host else _ANY if flags & socket.AI_PASSIVE else "localhost"
        if family not in (socket.AF_UNSPEC, socket.AF_INET):
            raise socket.gaierror(socket.EAI_NONAME, f"{name!r} has no such address: simulated hosts have IPv4 only")
        service = port.decode() if isinstance(port, bytes) else str(port or 0)
        number = int(service) if service.isdigit() else socket.getservbyname(service)
        return [
            (socket.AF_INET, kind, protocol, "", self.outward(Address(found, number)))
            for found in self._resolve(name)
            for kind, protocol in _PROTOCOLS.items()
            if type in (0, kind)
        ]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        """Return the name of the host at ``sockaddr``, and the port in digits."""
        if not is_answering():
            return await trio.to_thread.run_sync(socket.getnameinfo, sockaddr, flags, abandon_on_cancel=True)
        await trio.lowlevel.checkpoint()
        return sockaddr[0] if flags & socket.NI_NUMERICHOST else self.inward(sockaddr).host, str(sockaddr[1])

    def socket(self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0) -> Any:  # noqa: A002
        """Return a socket of the current host. Kinds that are not simulated are real, and the guard refuses them."""
        if is_answering() and family == socket.AF_INET6:
            raise _error(errno.EAFNOSUPPORT)  # as on a machine without IPv6, which servers expect
        if not is_answering() or family != socket.AF_INET or type not in _PROTOCOLS:
            return trio.socket.from_stdlib_socket(socket.socket(family, type, proto))
        kind = _StreamSocket if type == socket.SOCK_STREAM else _DatagramSocket
        return kind(self, self._sockets_of(current_host() or TEST_HOST))


class _Socket(trio.socket.SocketType):
    """The part that both kinds of sockets share. Options are kept, and have no effect."""

    def __init__(self, layer: SocketLayer, host: HostSockets) -> None:
        super().__init__()
        self._layer = layer
        self._host = host
        self._local = Address(_ANY, 0)
        self._remote: Address | None = None
        self._options: dict[tuple[int, int], Any] = {}
        self._closed = False
        self._sock = self  # anyio reads the addresses from this attribute of Trio's own sockets

    def __repr__(self) -> str:
        return f"<simulated socket of {self._host.name}, {self._local}>{self._remote}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    @property
    def family(self) -> socket.AddressFamily:
        return socket.AF_INET

    @property
    def proto(self) -> int:
        return _PROTOCOLS[self.type]

    def fileno(self) -> int:
        """Return -1 if closed, else a number that no real descriptor has."""
        return -1 if self._closed else 2**31 - 1

    def getsockname(self) -> tuple[str, int]:
        return self._layer.outward(self._local)

    def getpeername(self) -> tuple[str, int]:
        if self._remote is None:
            raise _error(errno.ENOTCONN)
        return self._layer.outward(self._remote)

    def setsockopt(self, level: int, optname: int, value: Any, optlen: int | None = None) -> None:  # noqa: ARG002
        self._options[level, optname] = value

    def getsockopt(self, level: int, optname: int, buflen: int | None = None) -> Any:
        return self._options.get((level, optname), bytes(buflen) if buflen else 0)

    async def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        view = memoryview(buffer).cast("B")
        content = await self.recv(nbytes or len(view), flags)
        view[: len(content)] = content
        return len(content)

    def _check(self, flags: int = 0) -> None:
        if self._closed:
            raise _error(errno.EBADF)
        if flags & (socket.MSG_PEEK | socket.MSG_OOB):
            raise OSError(errno.EOPNOTSUPP, "simulated sockets have neither MSG_PEEK nor MSG_OOB")


class _StreamSocket(_Socket):
    """A TCP socket."""

    _listener: SimulatedListener | None = None
    _stream: SimulatedStream | None = None
    _shut_down = False

    @property
    def type(self) -> socket.SocketKind:
        return socket.SOCK_STREAM

    @property
    def did_shutdown_SHUT_WR(self) -> bool:  # noqa: N802 - Trio's name
        return self._shut_down

    async def bind(self, address: Any) -> None:
        await trio.lowlevel.checkpoint()
        self._check()
        if self._local.port:
            raise _error(errno.EINVAL)
        self._local, self._listener = self._host.bind_listener(self._layer.inward(address))

    def listen(self, backlog: int = 0) -> None:  # noqa: ARG002 - all simulated listeners have the same backlog
        self._check()
        if self._listener is None:
            self._local, self._listener = self._host.bind_listener(self._local)
        self._listener.listen()
        self._options[socket.SOL_SOCKET, socket.SO_ACCEPTCONN] = 1

    async def accept(self) -> tuple[_StreamSocket, tuple[str, int]]:
        self._check()
        if self._listener is None or not self._listener.listening:
            raise _error(errno.EINVAL)
        stream, remote = await self._listener.accept()
        accepted = _StreamSocket(self._layer, self._host)
        accepted._stream, accepted._local, accepted._remote = stream, stream.local, remote
        return accepted, accepted.getpeername()

    async def connect(self, address: Any) -> None:
        self._check()
        if self._stream is not None:
            raise _error(errno.EISCONN)
        remote = self._layer.inward(address)
        stream = await self._host.connect(remote)
        if self._closed:
            stream.close()
            raise trio.ClosedResourceError("another task has closed this socket")
        self._stream, self._local, self._remote = stream, stream.local, remote

    async def send(self, data: Any, flags: int = 0, /) -> int:
        self._check(flags)
        await self.wait_writable()
        stream, content = self._connected(), bytes(memoryview(data).cast("B")[:_LARGEST_SEND])
        if content.startswith(_TLS_HANDSHAKE):
            stream.hide_content()
        return stream.send_now(content)

    async def wait_writable(self) -> None:
        if self._shut_down:
            raise _error(errno.EPIPE)
        try:
            await self._connected().wait_send_all_might_not_block()
        except trio.BrokenResourceError:
            raise _error(errno.ECONNRESET) from None

    async def recv(self, buflen: int, flags: int = 0, /) -> bytes:
        self._check(flags)
        try:
            return await self._connected().receive_some(buflen)
        except trio.BrokenResourceError:
            raise _error(errno.ECONNRESET) from None

    def is_readable(self) -> bool:
        return self._stream is not None and self._stream.can_receive()

    def shutdown(self, flag: int) -> None:
        stream = self._connected()
        if flag != socket.SHUT_RD:
            self._shut_down = True
            stream.send_end()

    def close(self) -> None:
        self._closed = True
        for part in (self._listener, self._stream):
            if part is not None:
                part.close()

    def _connected(self) -> SimulatedStream:
        self._check()
        if self._stream is None:
            raise _error(errno.ENOTCONN)
        return self._stream


class _DatagramSocket(_Socket):
    """A UDP socket."""

    def __init__(self, layer: SocketLayer, host: HostSockets) -> None:
        super().__init__(layer, host)
        self._datagrams: SimulatedDatagrams | None = None
        self._received: deque[tuple[bytes, Address]] = deque()

    @property
    def type(self) -> socket.SocketKind:
        return socket.SOCK_DGRAM

    async def bind(self, address: Any) -> None:
        await trio.lowlevel.checkpoint()
        self._check()
        if self._datagrams is not None:
            raise _error(errno.EINVAL)
        self._local, self._datagrams = self._host.bind_datagrams(self._layer.inward(address))

    async def connect(self, address: Any) -> None:
        await trio.lowlevel.checkpoint()
        self._bound()
        self._remote = self._layer.inward(address)

    async def send(self, data: Any, flags: int = 0, /) -> int:
        return await self.sendto(data, flags, self.getpeername())

    async def sendto(self, *args: Any) -> int:
        await trio.lowlevel.checkpoint()
        content = bytes(args[0])
        await self._bound().send(content, self._layer.inward(args[-1]))
        return len(content)

    async def wait_writable(self) -> None:
        await trio.lowlevel.checkpoint()

    async def recv(self, buflen: int, flags: int = 0, /) -> bytes:
        return (await self.recvfrom(buflen, flags))[0]

    async def recvfrom(self, bufsize: int, flags: int = 0, /) -> tuple[bytes, tuple[str, int]]:
        await trio.lowlevel.checkpoint()
        self._check(flags)
        while True:
            if not self._received:
                self._received += await self._bound().receive()
            content, source = self._received.popleft()
            sender = self._layer.outward(source)
            if self._remote is None or sender == self.getpeername():
                return content[:bufsize], sender

    def close(self) -> None:
        self._closed = True
        if self._datagrams is not None:
            self._datagrams.close()

    def _bound(self) -> SimulatedDatagrams:
        self._check()
        if self._datagrams is None:
            self._local, self._datagrams = self._host.bind_datagrams(self._local)
        return self._datagrams
