"""Trio's sockets and name look-ups on a simulated network, by the two hooks that Trio has for this.

A socket belongs to the host of the task that creates it. Hosts are names, but programs parse what they get from
`getaddrinfo` and `getpeername`, so each host also has an IPv4 address.

`SocketLayer` is both hooks. Its sockets give Trio's interface to the streams, listeners and datagram queues of the
simulation. The *guard* is the part of a simulation that refuses real I/O, since that would not repeat. A test can lift
it with `allow`. `is_answering` is then false, and sockets and look-ups are real.
"""

import contextlib
import errno
import ipaddress
import math
import os
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Self

import trio

from swimring.identity import Address
from swimring.net.interfaces import VirtualSocket
from swimring.testing.world.runtime.determinism_guard import is_answering
from swimring.testing.world.runtime.task_gate import current_host

from .standard_sockets import standard_sockets
lazy from .sockets import SimulatedDatagrams, SimulatedListener
lazy from .streams import SimulatedStream

TEST_HOST: Final = "test"
"""The host of the sockets of tasks that belong to no node or process."""

_ANY: Final = "0.0.0.0"  # noqa: S104 - of a simulated host
_FIRST_ADDRESS: Final = ipaddress.IPv4Address("198.18.0.1")  # RFC 2544 reserves this range for tests
_PROTOCOLS: Final = {socket.SOCK_STREAM: socket.IPPROTO_TCP, socket.SOCK_DGRAM: socket.IPPROTO_UDP}
_LARGEST_SEND: Final = 262_144
_BUFFER: Final = 131_072
_LINGER: Final = struct.Struct("ii")
"""The value of ``SO_LINGER``: whether it is on, and its seconds. With (1, 0), closing resets the connection."""
_USER_TIMEOUT: Final = socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", -1)
"""The option for the milliseconds after which a send that makes no progress ends the connection."""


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
    bind_listener: "Callable[[Address], tuple[Address, SimulatedListener]]"  # noqa: UP037 - or the class loads it
    bind_datagrams: "Callable[[Address], tuple[Address, SimulatedDatagrams]]"  # noqa: UP037 - or the class loads it
    connect: "Callable[[int, Address], Awaitable[SimulatedStream]]"  # noqa: UP037 - or the class loads it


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
            with standard_sockets(self._simulated):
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
        if host:
            name = host.decode()
        elif flags & socket.AI_PASSIVE:
            name = _ANY
        else:
            name = "localhost"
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
        found = self._simulated(family, type) if is_answering() else None
        return found or trio.socket.from_stdlib_socket(socket.socket(family, type, proto))

    def _simulated(self, family: int, kind: int) -> _Socket | None:
        if family == socket.AF_INET6:
            raise _error(errno.EAFNOSUPPORT)  # as on a machine without IPv6, which servers expect
        if family != socket.AF_INET or kind not in _PROTOCOLS:
            return None
        made = _StreamSocket if kind == socket.SOCK_STREAM else _DatagramSocket
        return made(self, self._sockets_of(current_host() or TEST_HOST))


class _Socket(trio.socket.SocketType):
    """The part that both kinds of sockets share. Options are kept, and have no effect, except for SO_LINGER."""

    def __init__(self, layer: SocketLayer, host: HostSockets) -> None:
        super().__init__()
        self._layer = layer
        self._host = host
        self._local = Address(_ANY, 0)
        self._remote: Address | None = None
        defaults = {socket.SO_TYPE: self.type, socket.SO_RCVBUF: _BUFFER, socket.SO_SNDBUF: _BUFFER}
        self._options: dict[tuple[int, int], Any] = {
            (socket.SOL_SOCKET, name): default for name, default in defaults.items()
        }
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
        self._check()
        return self._layer.outward(self._local)

    def getpeername(self) -> tuple[str, int]:
        self._check()
        if self._remote is None:
            raise _error(errno.ENOTCONN)
        return self._layer.outward(self._remote)

    def setsockopt(self, level: int, optname: int, value: Any, optlen: int | None = None) -> None:  # noqa: ARG002
        self._check()
        self._options[level, optname] = value

    def getsockopt(self, level: int, optname: int, buflen: int | None = None) -> Any:
        self._check()
        return self._options.get((level, optname), bytes(buflen) if buflen else 0)

    async def bind(self, address: Any) -> None:
        await trio.lowlevel.checkpoint()
        self.bind_now(address)

    def bind_now(self, address: Any) -> None:
        """Bind without a checkpoint, as a socket of the standard library does."""
        self._check()
        if self._local.port:
            raise _error(errno.EINVAL)
        self._bind(self._layer.inward(address))

    def _bind(self, address: Address) -> None:
        raise NotImplementedError

    # All ways to send and to receive come down to these two.

    async def _send(self, data: Any, address: Any) -> int:
        raise NotImplementedError

    async def _receive(self, size: int, *, peek: bool) -> tuple[bytes, int, Any]:
        """Return at most ``size`` bytes, the flags of the message, and its sender."""
        raise NotImplementedError

    async def send(self, data: Any, flags: int = 0, /) -> int:
        self._check(flags)
        return await self._send(data, None)

    async def sendto(self, data: Any, *flags_and_address: Any) -> int:
        self._check(*flags_and_address[:-1])
        return await self._send(data, flags_and_address[-1])

    async def sendmsg(
        self, buffers: Iterable[Any], _ancillary: object = (), flags: int = 0, address: Any = None, /
    ) -> int:
        self._check(flags)
        return await self._send(b"".join(buffers), address)

    async def recvmsg(self, size: int, _ancillary: int = 0, flags: int = 0, /) -> tuple[bytes, list[Any], int, Any]:
        self._check(flags)
        content, found, sender = await self._receive(size, peek=bool(flags & socket.MSG_PEEK))
        return content, [], found, sender

    async def recvmsg_into(
        self, buffers: Iterable[Any], _ancillary: int = 0, flags: int = 0, /
    ) -> tuple[int, list[Any], int, Any]:
        views = [memoryview(buffer).cast("B") for buffer in buffers]
        content, ancillary, result_flags, sender = await self.recvmsg(sum(map(len, views)), 0, flags)
        left = content
        for view in views:
            part = left[: len(view)]
            left = left[len(view) :]
            view[: len(part)] = part
        return len(content), ancillary, result_flags, sender

    async def recv(self, size: int, flags: int = 0, /) -> bytes:
        self._check(flags)
        return (await self._receive(size, peek=bool(flags & socket.MSG_PEEK)))[0]

    async def recvfrom(self, size: int, flags: int = 0, /) -> tuple[bytes, Any]:
        content, _, _, sender = await self.recvmsg(size, 0, flags)
        return content, sender

    async def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        return (await self.recvfrom_into(buffer, nbytes, flags))[0]

    async def recvfrom_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> tuple[int, Any]:
        size, _, _, sender = await self.recvmsg_into([memoryview(buffer).cast("B")[: nbytes or None]], 0, flags)
        return size, sender

    def _check(self, flags: int = 0) -> None:
        if self._closed:
            raise _error(errno.EBADF)
        if flags & socket.MSG_OOB:
            raise OSError(errno.EOPNOTSUPP, "simulated sockets have no MSG_OOB")


class _StreamSocket(_Socket, VirtualSocket):
    """A TCP socket."""

    _listener: SimulatedListener | None = None
    _stream: SimulatedStream | None = None
    _shut_down = False
    _reset_reported = False
    _reset_errno = errno.ECONNRESET
    _applies_user_timeout = False

    def __init__(self, layer: SocketLayer, host: HostSockets) -> None:
        super().__init__(layer, host)
        self._waits: list[trio.CancelScope] = []

    @property
    def type(self) -> socket.SocketKind:
        return socket.SOCK_STREAM

    @property
    def did_shutdown_SHUT_WR(self) -> bool:  # noqa: N802 - Trio's name
        return self._shut_down

    def getpeername(self) -> tuple[str, int]:
        if self._connected().is_reset:
            raise _error(errno.ENOTCONN)
        return super().getpeername()

    def _bind(self, address: Address) -> None:
        self._local, self._listener = self._host.bind_listener(address)

    def listen(self, backlog: int = 0) -> None:  # noqa: ARG002 - all simulated listeners have the same backlog
        self._check()
        if self._stream is not None:
            raise _error(errno.EINVAL)
        if self._listener is None:
            self._local, self._listener = self._host.bind_listener(self._local)
        self._listener.listen()
        self._options[socket.SOL_SOCKET, socket.SO_ACCEPTCONN] = 1

    async def accept(self) -> tuple[_StreamSocket, tuple[str, int]]:
        return self._accepted(*await self._listening().accept())

    def accept_now(self) -> tuple[_StreamSocket, tuple[str, int]]:
        """Accept without a checkpoint, as a socket of the standard library does that is set not to block."""
        waiting = self._listening().accept_now()
        if waiting is None:
            raise _error(errno.EAGAIN)
        return self._accepted(*waiting)

    @property
    def _send_within(self) -> float:
        return (self._options.get(_USER_TIMEOUT, 0) / 1000 if self._applies_user_timeout else 0) or math.inf

    def apply_user_timeout(self) -> None:
        """Let this listener's ``TCP_USER_TIMEOUT`` end its connections, which the server of ``web=`` relies on."""
        self._applies_user_timeout = True

    def _listening(self) -> SimulatedListener:
        self._check()
        if self._listener is None or not self._listener.listening:
            raise _error(errno.EINVAL)
        return self._listener

    def _accepted(self, stream: SimulatedStream, remote: Address) -> tuple[_StreamSocket, tuple[str, int]]:
        accepted = _StreamSocket(self._layer, self._host)
        if self._applies_user_timeout:
            accepted._applies_user_timeout = True
            accepted.setsockopt(*_USER_TIMEOUT, self.getsockopt(*_USER_TIMEOUT))
        accepted._stream = stream
        accepted._local = stream.local
        accepted._remote = remote
        return accepted, self._layer.outward(remote)

    async def connect(self, address: Any) -> None:
        self._check()
        if self._stream is not None:
            raise _error(errno.EISCONN)
        remote = self._layer.inward(address)
        stream = await self._host.connect(self._local.port, remote)
        if self._closed:
            stream.close()
            raise trio.ClosedResourceError("another task has closed this socket")
        self._stream = stream
        self._local = stream.local
        self._remote = remote

    async def _send(self, data: Any, _address: Any) -> int:
        if self._stream is None or self._shut_down:
            raise _error(errno.EPIPE)
        await self.wait_writable()
        if self._stream.is_reset:
            raise _error(self._reset_errno if self._report_reset() else errno.EPIPE)
        content = bytes(memoryview(data).cast("B")[:_LARGEST_SEND])
        return self._stream.send_now(content)

    def send_now(self, data: bytes, /) -> int:
        return 0 if self._stream is None else self._stream.send_now(bytes(data[:_LARGEST_SEND]))

    def interrupt_waits(self) -> None:
        """Let the tasks that wait to send or receive raise, as `trio.lowlevel.notify_closing` does."""
        for wait in self._waits:
            wait.cancel()

    @contextlib.contextmanager
    def _interruptible(self) -> Iterator[None]:
        with trio.CancelScope() as wait:
            self._waits.append(wait)
            try:
                yield
            finally:
                self._waits.remove(wait)
        if wait.cancelled_caught:
            raise trio.ClosedResourceError("another task has closed this socket")

    async def wait_writable(self) -> None:
        if self._shut_down:
            await trio.lowlevel.checkpoint()
            return
        stream = self._connected()
        with (
            contextlib.suppress(trio.BrokenResourceError),  # the next `send` does not wait: it fails
            self._interruptible(),
            trio.move_on_after(self._send_within) as patience,
        ):
            await stream.wait_send_all_might_not_block()
        if patience.cancelled_caught:
            stream._time_out()  # noqa: SLF001 - the class is public, and this method is not for tests
            if stream.is_reset:
                self._reset_errno = errno.ETIMEDOUT

    async def _receive(self, size: int, *, peek: bool) -> tuple[bytes, int, Any]:
        stream = self._connected()
        content = b""
        try:
            if size:
                with self._interruptible():
                    content = await stream.receive_some(size)
            else:
                await trio.lowlevel.checkpoint()
        except trio.BrokenResourceError:
            if self._report_reset():
                raise _error(self._reset_errno) from None
        if peek:
            stream.put_back(content)
        return content, 0, None

    def _report_reset(self) -> bool:
        """Return True for the first operation after a reset. Later reads find the end, and writes a broken pipe."""
        is_first = not self._reset_reported
        self._reset_reported = True
        return is_first

    def is_readable(self) -> bool:
        return self._stream is not None and self._stream.can_receive()

    def shutdown(self, flag: int) -> None:
        stream = self._connected()
        if stream.is_reset:
            raise _error(errno.ENOTCONN)
        if flag != socket.SHUT_WR:
            stream.end_receiving()
        if flag != socket.SHUT_RD:
            self._shut_down = True
            stream.send_end()

    def close(self) -> None:
        self._closed = True
        if self._listener is not None:
            self._listener.close()
        if self._stream is not None:
            self._stream.close(reset=self._options.get((socket.SOL_SOCKET, socket.SO_LINGER)) == _LINGER.pack(1, 0))

    def detach(self) -> int:
        """Give up the socket, as a forked child does. It has no descriptor to return."""
        self._closed = True
        return -1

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

    def _bind(self, address: Address) -> None:
        self._local, self._datagrams = self._host.bind_datagrams(address)

    async def connect(self, address: Any) -> None:
        await trio.lowlevel.checkpoint()
        self._remote = self._bound().peer = self._layer.inward(address)
        if self._local.host == _ANY:  # the route decides the address, and programs ask so for their own
            is_local = self.getpeername()[0] == "127.0.0.1"
            self._local = Address(self._remote.host if is_local else self._host.name, self._local.port)

    async def _send(self, data: Any, address: Any) -> int:
        await trio.lowlevel.checkpoint()
        target = self._remote if address is None else self._layer.inward(address)
        content = bytes(data)
        if target is None:
            raise _error(errno.EDESTADDRREQ)
        await self._bound().send(content, target)
        return len(content)

    async def wait_writable(self) -> None:
        await trio.lowlevel.checkpoint()

    async def _receive(self, size: int, *, peek: bool) -> tuple[bytes, int, Any]:
        await trio.lowlevel.checkpoint()
        while True:
            if not self._received:
                self._received += await self._bound().receive()
            content, source = self._received.popleft()
            sender = self._layer.outward(source)
            if self._remote is None or sender == self.getpeername():
                if peek:
                    self._received.appendleft((content, source))
                return content[:size], socket.MSG_TRUNC if len(content) > size else 0, sender

    def is_readable(self) -> bool:
        return bool(self._received) or (self._datagrams is not None and self._datagrams.can_receive())

    def close(self) -> None:
        self._closed = True
        if self._datagrams is not None:
            self._datagrams.close()

    def _bound(self) -> SimulatedDatagrams:
        self._check()
        if self._datagrams is None:
            self._local, self._datagrams = self._host.bind_datagrams(self._local)
        return self._datagrams
