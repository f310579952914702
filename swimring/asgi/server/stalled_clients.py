"""Lets the kernel reset the connection of a client that takes no data, or is gone (``TCP_USER_TIMEOUT``, tcp(7)).

The kernel measures how long the client's *machine* takes nothing. That machine asks for more only when much of its
buffer is free, so a program that reads slowly but steadily looks stalled for long stretches. A download therefore gets
more time. An event stream or a WebSocket keeps the short one, since it holds a call, and its client connects again.
"""

import errno
import logging
import socket
from contextlib import suppress
from typing import Final

lazy import trio

READ_WITHIN: Final = 15.0
"""Seconds after which the kernel ends a connection whose client takes no data."""
DOWNLOAD_WITHIN: Final = 120.0
"""The same for a download: a response above `LEAST_DOWNLOAD`, or of unknown size, that is no event stream."""
LEAST_DOWNLOAD: Final = 32 * 1024
"""Bytes that the buffer of any client takes unread."""
_PROBE_AFTER: Final = 5
_PROBE_INTERVAL: Final = 2
"""Seconds of silence before the first keep-alive probe of TCP, and between the further ones."""

_log = logging.getLogger("swimring.asgi")


def end_stalled_clients(bound: socket.socket) -> None:
    """Set the short time limit on a listening socket. Accepted sockets inherit it."""
    if hasattr(socket, "TCP_USER_TIMEOUT") and (keep_idle := getattr(socket, "TCP_KEEPIDLE", None)):
        bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * READ_WITHIN))
        # A quiet response sends nothing that could time out, so a client whose machine is gone would stay. The time
        # limit above overrides the count of probes (tcp(7)). Five fit into it, since one may be lost (RFC 1122).
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        bound.setsockopt(socket.IPPROTO_TCP, keep_idle, _PROBE_AFTER)
        bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_INTERVAL)


def set_time_limit(stream: trio.SocketStream, *, is_download: bool) -> None:
    """Choose the time limit of one connection."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        seconds = DOWNLOAD_WITHIN if is_download else READ_WITHIN
        with suppress(OSError):  # the connection has ended already
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * seconds))


def log_if_stalled(error: Exception) -> None:
    """Log the reset, if it has caused this error of a socket or of a Trio stream. The kernel reports it only once."""
    cause = error if isinstance(error, OSError) else error.__cause__
    if isinstance(cause, OSError) and cause.errno == errno.ETIMEDOUT:
        text = "a web client was reset, because its machine has taken no data for %g s, or for %g s of a download"
        _log.info(text, READ_WITHIN, DOWNLOAD_WITHIN, extra={"event": "asgi.client_stalled"})
