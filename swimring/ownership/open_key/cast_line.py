"""Keeps calls behind the casts that have arrived before them, while their key opens.

A sender does not wait for a cast, so its next message may arrive while the key still opens. The end of the opening
wakes all waiting tasks at once, and Trio runs them in any order:

    arrival      cast 1, cast 2, read
    beginning    read, cast 2, cast 1        the sender does not see its own casts

So each call draws a ticket, and goes on when no cast with a lower one is left. Only casts hold others up: the line ends
with its last cast, however many other calls arrive. A cast leaves before its handler begins, so no call waits here for
a handler.
"""

from __future__ import annotations

import heapq
import itertools
from collections import OrderedDict

import trio


class CastLine:
    """The order of the calls of one key. The bound on the calls of a key bounds it."""

    def __init__(self) -> None:
        self._tickets = itertools.count()
        self._casts: OrderedDict[int, None] = OrderedDict()
        self._waiting: list[tuple[int, trio.Event]] = []
        """A heap of the calls that are ready to go on, by their tickets."""

    @property
    def is_empty(self) -> bool:
        """Whether all casts have left."""
        return not self._casts

    def enter(self, *, is_cast: bool) -> int:
        """Return the ticket of a call that arrives. For a cast, `leave` has to follow."""
        ticket = next(self._tickets)
        if is_cast:
            self._casts[ticket] = None
        return ticket

    async def wait_first(self, ticket: int) -> None:
        """Wait until all casts before ``ticket`` have left. If they have, no other task runs."""
        if not self._is_first(ticket):
            reached = trio.Event()
            heapq.heappush(self._waiting, (ticket, reached))
            await reached.wait()

    def leave(self, ticket: int) -> None:
        """Remove a cast that goes on or has expired, and wake the calls that have waited only for it."""
        del self._casts[ticket]
        while self._waiting and self._is_first(self._waiting[0][0]):
            _, reached = heapq.heappop(self._waiting)
            reached.set()

    def _is_first(self, ticket: int) -> bool:
        return ticket <= next(iter(self._casts), ticket)
