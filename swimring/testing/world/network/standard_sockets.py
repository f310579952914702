"""Sockets of the standard library that a program binds itself and then hands to Trio, as hypercorn and anyio do.

Such a socket is simulated from its creation, and has no descriptor. Its methods that would block are refused.
"""

import contextlib
import socket
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, NoReturn

import trio

from swimring.testing.world.runtime.call_sites import is_called_by_program
from swimring.testing.world.runtime.current import current_simulation
from swimring.testing.world.runtime.determinism_guard import ask, is_answering
from swimring.testing.world.runtime.refusals import allow
from swimring.testing.world.runtime.simulation import replace, run_simulation
from swimring.testing.world.runtime.trio_internals import sockets

_PASSED_ON: Final = ("fileno", "getsockname", "getpeername", "setsockopt", "getsockopt", "listen", "shutdown")
_BLOCKING: Final = (
    "connect", "connect_ex", "recv", "recv_into", "recvfrom", "recvfrom_into", "recvmsg", "recvmsg_into",
    "send", "sendall", "sendto", "sendmsg", "sendfile", "dup", "detach",
)  # fmt: skip
_INSTEAD: Final = "use the sockets of Trio or anyio, or hand this one to trio.socket.from_stdlib_socket"
_create: Final = socket.socket.__new__


@contextlib.contextmanager
def standard_sockets(simulated: Callable[[int, int], Any]) -> Iterator[None]:
    """Within the block, let a new socket of a program stand for ``simulated(family, type)``, unless that is None."""
    create = socket.socket.__new__
    wrap = sockets._SocketType
    look_up = socket.getaddrinfo
    notify_closing = trio.lowlevel.notify_closing

    def new(cls: type[socket.socket], /, *args: Any, **kwargs: Any) -> socket.socket:
        is_plain = cls is socket.socket and is_answering()
        if is_plain and is_called_by_program(sys._getframe(1), until=run_simulation.__code__):
            family, kind, descriptor = _arguments(*args, **kwargs)
            if descriptor is None and (found := simulated(family, kind)) is not None:
                return as_standard_socket(found)
        return create(cls)

    def parse_address(host: Any, *args: Any, **kwargs: Any) -> Any:
        # Trio lets the real machine answer for numeric addresses. For "any address" that would add its IPv6.
        if not (is_answering() and sys._getframe(1).f_code is sockets.getaddrinfo.__code__):
            return look_up(host, *args, **kwargs)
        if host is None:
            raise socket.gaierror(socket.EAI_NONAME, "left to the simulated resolver")
        with allow("it only parses"):
            return look_up(host, *args, **kwargs)

    def interrupt(closing: Any) -> None:
        if hasattr(closing, "interrupt_waits"):
            closing.interrupt_waits()
        else:
            notify_closing(closing)

    with contextlib.ExitStack() as undo:
        current_simulation().at_the_end.callback(undo.close)
        replace(undo, socket, "getaddrinfo", new=parse_address)
        replace(undo, socket.socket, "__new__", new=staticmethod(new))
        replace(undo, sockets, "_SocketType", new=lambda own: getattr(own, "simulated", None) or wrap(own))
        replace(undo, trio.lowlevel, "notify_closing", new=interrupt)
        yield


def as_standard_socket(simulated: Any) -> socket.socket:
    """Return a socket of the standard library that stands for a simulated one of Trio, and does not block."""
    standard = _create(_StandardSocket)
    _StandardSocket.__init__(standard)
    standard.simulated = simulated
    standard.setblocking(False)  # noqa: FBT003 - the standard library's signature
    return standard


def _arguments(family: int = -1, type: int = -1, proto: int = -1, fileno: object = None) -> tuple[int, int, object]:  # noqa: A002, ARG001
    """Read the arguments of `socket.socket`."""
    flags = getattr(socket, "SOCK_NONBLOCK", 0) | getattr(socket, "SOCK_CLOEXEC", 0)
    return socket.AF_INET if family == -1 else family, socket.SOCK_STREAM if type == -1 else type & ~flags, fileno


class _StandardSocket(socket.socket):
    """A `socket.socket` in front of a simulated socket of Trio."""

    simulated: Any

    def __init__(self, *_args: object, **_kwargs: object) -> None:
        self._io_refs = 0
        self._closed = False
        self._timeout: float | None = None

    def __repr__(self) -> str:
        return repr(self.simulated)

    family = property(lambda self: self.simulated.family)
    type = property(lambda self: self.simulated.type)
    proto = property(lambda self: self.simulated.proto)

    def bind(self, address: Any, /) -> None:
        self.simulated.bind_now(address)

    def accept(self) -> tuple[socket.socket, Any]:
        if self.getblocking():
            _refused("accept")()
        accepted, remote = self.simulated.accept_now()
        return as_standard_socket(accepted), remote

    def close(self) -> None:
        self._closed = True
        self.simulated.close()

    def settimeout(self, value: float | None, /) -> None:
        self._timeout = value

    def gettimeout(self) -> float | None:
        return self._timeout

    def setblocking(self, flag: bool, /) -> None:  # noqa: FBT001 - the standard library's signature
        self._timeout = None if flag else 0.0

    def getblocking(self) -> bool:
        return self._timeout != 0

    def set_inheritable(self, inheritable: bool) -> None:  # noqa: FBT001 - the same
        pass

    def get_inheritable(self) -> bool:
        return False


def _passed_on(name: str) -> Callable[..., Any]:
    return lambda self, *args: getattr(self.simulated, name)(*args)


def _refused(name: str) -> Callable[..., Any]:
    def refuse(*_args: object, **_kwargs: object) -> NoReturn:
        ask(f"socket.{name}", _INSTEAD)
        raise OSError(f"a simulated socket has no {name} without Trio; a real one has to be created within `allow`")

    return refuse


# Give `_StandardSocket` its remaining methods: each is passed on to the simulated socket, or refused.
for _names, _method in ((_PASSED_ON, _passed_on), (_BLOCKING, _refused)):
    for _name in _names:
        setattr(_StandardSocket, _name, _method(_name))
