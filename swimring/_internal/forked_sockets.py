"""Sockets in forked children, such as the workers of a process pool.

A forked child has copies of all descriptors of its parent. With them it would keep the port occupied after a node has
ended, and peers would not notice the death of a node or client, because its connections stay open. So a child closes
them.

It uses `os.close` and `os.dup2` alone. To close them as the node does would change what both processes share: Trio's
epoll set, the connection itself (`shutdown`), and the state of a TLS session, which ends with a message to the peer.
"""

import os
from contextlib import suppress
from typing import Final, Protocol
from weakref import WeakKeyDictionary, WeakSet


class _Socket(Protocol):
    """A socket of the standard library or of Trio."""

    def detach(self) -> int: ...


class _View(Protocol):
    """What uvloop shows of a socket of libuv. The number is -1 once that is closed."""

    def fileno(self) -> int: ...


_sockets: Final[WeakSet[_Socket]] = WeakSet()
_views: Final[WeakKeyDictionary[object, _View]] = WeakKeyDictionary()


def close_in_forked_children[S: _Socket](opened: S) -> S:
    """Return ``opened``, which children that are forked from now on close."""
    _sockets.add(opened)
    return opened


def replace_in_forked_children(view: _View, *, stream: object) -> None:
    """Close the socket of ``view`` in children that are forked while ``stream`` exists, and keep its number occupied.

    For a socket that cannot be detached: libuv would later close whatever has the same number in the child by then.
    """
    _views[stream] = view


def _close_all() -> None:
    for opened in list(_sockets):
        # Detached first, or the object would later close whatever has the same descriptor in the child by then.
        with suppress(OSError):
            if (descriptor := opened.detach()) >= 0:
                os.close(descriptor)
    _sockets.clear()
    replace_descriptors(list(_views.values()))
    _views.clear()


def replace_descriptors(views: list[_View]) -> None:
    """Close this process's copies of sockets, and keep their numbers occupied for the objects that own them."""
    descriptors = [descriptor for view in views if (descriptor := view.fileno()) >= 0]
    if descriptors:
        with suppress(OSError):
            nothing = os.open(os.devnull, os.O_RDWR)
            for descriptor in descriptors:
                os.dup2(nothing, descriptor, inheritable=False)
            os.close(nothing)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_all)
