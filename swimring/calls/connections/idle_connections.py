"""Closes the idle connections that a node or client has opened, so that their number does not grow with the cluster.

Each connection costs a file descriptor, memory, tasks and a ping every 10 s on both sides. If none ever ended, one
question to all members would leave a thousand behind, and at `Limits.dials` further members would stay unreachable.

Invariant: no call notices the end. Only an *idle* connection ends, in which no call, cast or stream is open. A caller
that has picked it and not sent yet gets `ConnectionReplaced`, and dials again without counting an attempt.
"""

from collections.abc import Callable, Coroutine, Sequence
from typing import Final

from swimring.calls.tasks.event_loop import EventLoop

from .call_connection import CallConnection

MIN_OPEN: Final = 16
"""Dialled connections that stay open without calls."""
IDLE_FOR: Final = 30.0
"""Seconds between two checks. A further connection ends if it was idle from one check to the next."""


class IdleConnections:
    """Ends the idle connections of one pool."""

    def __init__(
        self,
        dialled: Callable[[], Sequence[CallConnection]],
        event_loop: EventLoop,
        start_soon: Callable[[Callable[[], Coroutine[object, object, None]]], object],
    ) -> None:
        """``dialled`` returns the usable connections that this side has opened, the oldest first."""
        self._dialled = dialled
        self._event_loop = event_loop
        self._start_soon = start_soon
        self._is_checking = False
        self._pinned = ""

    def pin(self, name: str) -> None:
        """Keep the connection to ``name`` even without calls, instead of the one that was pinned before."""
        self._pinned = name

    def note_opened(self) -> None:
        """Begin the checks if there are too many connections. A small cluster has no task and no timer for them."""
        if not self._is_checking and len(self._dialled()) > MIN_OPEN:
            self._is_checking = True
            self._start_soon(self._end_surplus)

    def end_oldest(self) -> bool:
        """End the oldest idle connection, so that another can be dialled; return whether there is one."""
        for connection in self._idle():
            # A new one has a caller that is about to use it. Two callers could end each other's dials forever.
            if connection.session.used:
                connection.end_idle()
                return True
        return False

    def _idle(self) -> list[CallConnection]:
        idle = (connection for connection in self._dialled() if connection.is_idle)
        return [connection for connection in idle if connection.peer_name != self._pinned]

    async def _end_surplus(self) -> None:
        loop = self._event_loop
        while len(self._dialled()) > MIN_OPEN:
            # Comparing a counter twice spares each call a look at the clock.
            before = {connection: connection.session.activity for connection in self._idle()}
            with loop.upkeep():
                await loop.sleep_until(loop.now() + IDLE_FOR)
            unused = [
                connection for connection in self._idle() if connection.session.activity == before.get(connection)
            ]
            surplus = max(0, len(self._dialled()) - MIN_OPEN)
            for connection in unused[:surplus]:
                connection.end_idle()
        self._is_checking = False
