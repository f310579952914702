"""Accepting connections from a listening socket, also while the machine is out of file descriptors.

A process without a free descriptor cannot accept, and its callers would wait in the backlog until they time out. So the
listener keeps a spare descriptor. It closes that for a moment, accepts the connection and resets it at once.
"""

import errno
import logging
import math
import os
import socket
import struct
from collections.abc import Callable
from typing import Any, Final

import trio

from swimring._internal.backoff import Backoff
from swimring._internal.forked_sockets import close_in_forked_children
from swimring.identity import Address

from .interfaces import StreamListener

logger = logging.getLogger(__name__)

_FIRST_ACCEPT_PAUSE: Final = 0.01
_LONGEST_ACCEPT_PAUSE: Final = 1.0
BACKLOG: Final = 1024
_NONE: Final = -1

_NO_DESCRIPTOR: Final = frozenset({errno.EMFILE, errno.ENFILE})
# No descriptor or no memory. The connection stays in the backlog, so an immediate retry would spin.
_EXHAUSTED: Final = _NO_DESCRIPTOR | {errno.ENOMEM, errno.ENOBUFS}

# accept(2): errors already pending on the new connection; "treat them like EAGAIN by retrying".
_THAT_CONNECTION_ONLY: Final = frozenset(
    {
        errno.ECONNABORTED,
        errno.ECONNRESET,
        errno.EPROTO,
        errno.ENOPROTOOPT,
        errno.EOPNOTSUPP,
        errno.ENETDOWN,
        errno.ENETUNREACH,
        errno.EHOSTDOWN,
        errno.EHOSTUNREACH,
        errno.EPERM,  # rejected by a firewall
    }
)

_exhausted_at: Final = trio.lowlevel.RunVar("descriptors exhausted at", default=-math.inf)


def has_lacked_descriptors(*, since: float) -> bool:
    """Return whether this process has no free descriptor, or one of its listeners has found none after ``since``."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        if error.errno in _NO_DESCRIPTOR:
            return True
    return _exhausted_at.get() > since


def _open_spare() -> int:
    """Open a descriptor that can be given up later to accept and refuse a connection; `_NONE` if none is left."""
    try:
        return os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return _NONE


def _close(descriptor: int) -> None:
    if descriptor != _NONE:
        os.close(descriptor)


class SocketStreamListener(StreamListener):
    """A listening socket. Connections beyond its backlog are retried by their callers' kernels."""

    def __init__(
        self,
        listening: trio.socket.SocketType,
        *,
        remote: Callable[[Any], Address],
        bind_again: Callable[[], trio.socket.SocketType] | None = None,
    ) -> None:
        """Take ownership of ``listening``. ``remote`` converts the address of a peer.

        With ``bind_again`` the socket is closed at once, and `listen` takes a new one from that function. That is for
        macOS and the BSDs, where a port that is bound but not listening leaves callers waiting instead of refusing
        them.
        """
        self._socket = close_in_forked_children(listening)
        self._bind_again = bind_again
        if bind_again is not None:
            listening.close()
        self._remote = remote
        self._closing = trio.Event()
        self._spare = _open_spare()
        self._refused = 0

    def __repr__(self) -> str:
        is_closed = self._socket.fileno() < 0
        return f"<SocketStreamListener {'closed' if is_closed else self._remote(self._socket.getsockname())}>"

    async def accept(self) -> tuple[trio.SocketStream, Address]:
        """Wait for a connection, also while the machine is out of file descriptors.

        When this process has no descriptor left, callers are refused at once, with one that is kept for this purpose.
        """
        backoff = Backoff(_FIRST_ACCEPT_PAUSE, _LONGEST_ACCEPT_PAUSE)
        while True:
            if self._closing.is_set():
                raise trio.ClosedResourceError("this listener was closed")
            try:
                accepted, where = await self._socket.accept()
            except OSError as error:
                if error.errno in _THAT_CONNECTION_ONLY:
                    continue
                if error.errno not in _EXHAUSTED:
                    raise
                if error.errno in _NO_DESCRIPTOR:
                    _exhausted_at.set(trio.current_time())
                if error.errno == errno.EMFILE and await self._wait_refusing():
                    continue
                pause = backoff.next_pause()
                logger.warning("cannot accept a connection, next try in %.2f s: %s", pause, error)
                with trio.move_on_after(pause):
                    await self._closing.wait()
            else:
                close_in_forked_children(accepted)
                return trio.SocketStream(accepted), self._remote(where)  # SocketStream sets no-delay

    async def _wait_refusing(self) -> bool:
        """Wait for a connection, and refuse it if there is still no descriptor. Return False if that is impossible."""
        await trio.lowlevel.wait_readable(self._socket)  # Linux reports the lack also while there is no connection
        descriptor = _open_spare()
        _close(descriptor)
        return descriptor != _NONE or self._refuse()

    def _refuse(self) -> bool:
        """Reset the next connection, with the spare descriptor. Return False if another thread has taken that."""
        # A plain view of the same descriptor, whose `accept` lets no other task run. `detach` below keeps it open.
        listening = socket.socket(fileno=self._socket.fileno())
        _close(self._spare)
        try:
            refused, _ = listening.accept()
            refused.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with a reset
            refused.close()
        except BlockingIOError:  # the caller has gone
            return True
        except OSError:
            return False
        finally:
            listening.detach()
            self._spare = _open_spare()
        self._refused += 1
        _exhausted_at.set(trio.current_time())
        if self._refused & (self._refused - 1) == 0:  # the first one, the second, the fourth and so on
            text = "connections refused for lack of file descriptors: %d; raise the limit (ulimit -n)"
            logger.warning(text, self._refused, extra={"event": "descriptors.exhausted"})
        return True

    def listen(self) -> None:
        """Let the kernel accept connections, up to `BACKLOG` before `accept` takes them."""
        if self._bind_again is not None:
            self._socket = close_in_forked_children(self._bind_again())
            self._bind_again = None
        self._socket.listen(BACKLOG)

    def close(self) -> None:
        """Stop listening. Connections that were not accepted are reset."""
        self._closing.set()
        _close(self._spare)
        self._spare = _NONE
        self._socket.close()
