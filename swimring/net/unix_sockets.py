"""Unix sockets: connections within one machine, protected by file permissions."""

from __future__ import annotations

import errno
import socket
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from swimring._internal.forked_sockets import close_in_forked_children
from swimring.identity import Address

from .listener import SocketStreamListener

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_BACKLOG: Final = 1024
_ONLY_THIS_USER: Final = 0o600


class UnixListener(SocketStreamListener):
    """A listener at a path. Closing it removes the socket file."""

    def __init__(self, listening: trio.socket.SocketType, path: Path, *, remote: Callable[[Any], Address]) -> None:
        """Take ownership of ``listening`` and of the file at ``path``."""
        super().__init__(listening, remote=remote)
        self._path = path
        self._file = path.stat().st_ino

    def close(self) -> None:
        """Stop listening, and remove the file unless another process has replaced it."""
        super().close()
        with suppress(OSError):
            if self._path.stat().st_ino == self._file:
                self._path.unlink()


async def bind_unix(path: str) -> UnixListener:
    """Listen at ``path``, for this user only. A socket file that a killed process has left behind is replaced.

    Raises:
        OSError: another process listens there, the path is no socket, or the socket cannot be created.
    """
    await _check_free(path)
    place = Path(path)
    plain = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listening = trio.socket.from_stdlib_socket(plain)
    try:
        with suppress(FileNotFoundError):
            place.unlink()  # noqa: ASYNC240 - brief, and only when a node starts
        plain.bind(path)  # Trio's `bind` would wait for one of the program's threads
        place.chmod(_ONLY_THIS_USER)  # noqa: ASYNC240 - the same; no connection is accepted before the next line
        listening.listen(_BACKLOG)
        return UnixListener(listening, place, remote=lambda _where: Address.unix(path))
    except BaseException as error:
        listening.close()
        if isinstance(error, OSError):
            raise OSError(error.errno, f"cannot bind unix:{path}: {error.strerror or error}") from error
        raise


async def dial_unix(path: str) -> trio.SocketStream:
    """Connect to the process that listens at ``path``.

    Raises:
        OSError: no process listens there, or access is denied.
    """
    dialling = close_in_forked_children(trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
    try:
        await dialling.connect(path)
    except BaseException:
        dialling.close()
        raise
    return trio.SocketStream(dialling)


async def _check_free(path: str) -> None:
    try:
        found = Path(path).stat()  # noqa: ASYNC240 - brief, and only when a node starts
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(found.st_mode):
        raise OSError(errno.EEXIST, f"cannot bind unix:{path}: the path exists and is not a socket")
    try:
        stream = await dial_unix(path)
    except ConnectionRefusedError:
        return  # left behind by a killed process
    await stream.aclose()
    raise OSError(errno.EADDRINUSE, f"cannot bind unix:{path}: another process listens there")
