"""The end of the web server in one process, requested by SIGTERM or by ``swimring drain``.

ASGI has no message with which a program ends its server. hypercorn ends as after its own signal if the nursery in which
it accepts connections is cancelled: it finishes the requests, and then ends the lifespan.

SIGTERM would end a worker at once, also in the middle of a hand-off: when the first of several workers has ended, the
parent process of hypercorn sends it to the others.
"""

from __future__ import annotations

import logging
import math
import os
import signal
import sys
import threading
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Final, NoReturn

import trio
from trio_util import wait_any

from swimring._internal.signals import handle_signal

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

    from swimring.node import Node

PATIENCE: Final = 10.0
"""Seconds that the server has to end the lifespan, after the time that it gives to open requests."""

_log = logging.getLogger("swimring.asgi")


class Sigterm:
    """SIGTERM, received for a node. It cancels the start of the node, and later sets an event."""

    def __init__(self) -> None:
        """Wait for the first signal. Further ones are ignored."""
        self.received: Final = trio.Event()
        self.starting: Final = trio.CancelScope()
        self._token = trio.lowlevel.current_trio_token()
        self._started = False

    def mark_started(self) -> None:
        """Record that the node runs: from now on the signal only sets `received`."""
        self._started = True

    def handle(self, _number: int, _frame: FrameType | None) -> None:
        """Handle a signal. Python calls this between two bytecodes of the main thread."""
        self._token.run_sync_soon(self._receive)

    def _receive(self) -> None:
        self.received.set()
        if not self._started:
            self.starting.cancel()


@contextmanager
def receive_sigterm() -> Iterator[Sigterm]:
    """Receive SIGTERM while the block runs, unless the program does so already or this is not the main thread.

    If the signal cancels the start, this ends the process: it has not served any request.
    """
    sigterm = Sigterm()
    is_ours = (
        threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    )
    with ExitStack() as handlers:
        if is_ours:
            handlers.enter_context(handle_signal(signal.SIGTERM, sigterm.handle))
        with sigterm.starting:
            yield sigterm
        if sigterm.starting.cancelled_caught:
            _end_process()


async def shut_down_on_request(node: Node, sigterm: Sigterm) -> None:
    """End the web server after SIGTERM or a request to drain ``node``. The end of the lifespan cancels this task.

    If the server does not end, the node leaves without it.
    """
    await wait_any(sigterm.received.wait, node.wait_drain_asked)
    server = _nurseries_of_server()
    for nursery in server:
        if any(map(_accepts_connections, nursery.child_tasks)):
            nursery.cancel_scope.cancel()
    await trio.sleep(PATIENCE)
    await trio.sleep_until(_last_deadline(server) + PATIENCE)
    _log.warning("%s leaves, although the web server has not ended", node.name, extra={"event": "asgi.server_stuck"})
    await node.leave()
    if sigterm.received.is_set():
        _end_process()


def _nurseries_of_server() -> list[trio.Nursery]:
    """Return the nurseries of all tasks above the lifespan, whose nursery runs this task."""
    found: list[trio.Nursery] = []
    own = trio.lowlevel.current_task().parent_nursery
    above = None if own is None else own.parent_task.parent_nursery
    while above is not None:
        found += above.parent_task.child_nurseries
        above = above.parent_task.parent_nursery
    return found


def _accepts_connections(task: trio.lowlevel.Task) -> bool:
    return getattr(task.coro, "cr_code", None) is trio.serve_listeners.__code__


def _last_deadline(nurseries: list[trio.Nursery]) -> float:
    """Return when the server cancels its open requests.

    hypercorn sets this deadline when it stops accepting connections. A client that does not read can outlast it.
    """
    deadlines = (nursery.cancel_scope.deadline for nursery in nurseries)
    return max((deadline for deadline in deadlines if deadline != math.inf), default=-math.inf)


def _end_process() -> NoReturn:
    """End this process with status 0, whatever runs in it. hypercorn replaces a worker that ends so."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)
