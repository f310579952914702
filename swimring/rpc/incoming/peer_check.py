"""Finds out whether the caller on a connection still waits for the calls that have lain through a pause.

    caller                                      this node, paused
    REQUEST 7, "the limit is 30" -------------> waits in the socket
    repeats it at the next owner, sets 35
    CANCEL 7, or closes the connection -------> waits behind it
                                                resumes, gets the key back, and reads REQUEST 7, which looks new
                               <--------------- PING

A caller ends one delivery before it sends the next, and its pong cannot overtake that. So a call that is not cancelled
when the pong arrives has not been repeated elsewhere. A closed connection sends no pong, and its calls never begin.
"""

import math
from typing import Final

import trio

from swimring.calls import CallConnection

_STILL_WAITING: Final = b"waiting?"


class PeerCheck:
    """What one connection has proved since the pauses of this process. All its calls share one ping for each pause."""

    __slots__ = ("_answered", "_asked_after", "_connection", "answered_at", "opened_at", "pauses")

    def __init__(self, connection: CallConnection) -> None:
        self._connection = connection
        self.opened_at: Final = trio.current_time()
        self.pauses = 0
        """The number of pauses that had ended when the last answered ping left."""
        self.answered_at = -math.inf
        """When its pong arrived. A call that arrived later has not waited in the socket during those pauses."""
        self._asked_after = 0
        self._answered: trio.Event | None = None
        """None unless a ping is in flight."""

    async def wait_answered(self, pauses: int) -> None:
        """Wait for the pong of a ping that has left after so many ``pauses``."""
        while self.pauses < pauses:
            if self._answered is None:
                self._answered = trio.Event()
                self._asked_after = pauses
                self._connection.ping(_STILL_WAITING)
            await self._answered.wait()

    def on_pong(self, payload: bytes) -> None:
        """Wake the waiting calls, if this is the answer to their ping."""
        if payload == _STILL_WAITING and self._answered is not None:
            self.pauses = self._asked_after
            self.answered_at = trio.current_time()
            self._answered.set()
            self._answered = None
