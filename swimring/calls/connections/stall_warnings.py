"""Logs which limit of a connection has stalled its calls or streams.

Spare places and the advance of credit are bounded, so a job can still use up a limit with work that waits. A connection
cannot tell that from slow handlers or readers, and so refuses nothing. It warns if a wait has made no progress between
two checks.
"""

import logging
import math
from typing import Final

from swimring._internal.log_throttle import LogThrottle
from swimring.calls.streams.byte_stream import CreditQueue
from swimring.calls.tasks.fair_queue import FairQueue
from swimring.mux import Session

_log = logging.getLogger("swimring.calls")

_CHECK_INTERVAL: Final = 5.0
"""The least seconds between two checks."""
_NO_PLACES: Final = (
    "calls to %s take all places, and further ones wait: start fewer at once, or raise its --max-streams"
)
_NO_CREDIT: Final = "unread streams to %s stall all others: open fewer at once, or raise its limits.connection_window"
_NO_WINDOW: Final = "unread streams from %s stall all others: open fewer at once, or raise limits.connection_window"


class StallWarnings:
    """The waits of one connection at its last check."""

    __slots__ = ("_calls", "_checked_at", "_session", "_throttle", "_waits", "_writers")

    def __init__(self, session: Session, calls: FairQueue, writers: CreditQueue) -> None:
        """``calls`` wait for places of ``session``, and ``writers`` for its credit."""
        self._session = session
        self._calls = calls
        self._writers = writers
        self._checked_at = -math.inf
        self._waits: set[tuple[str, object]] = set()
        self._throttle = LogThrottle(60.0)

    def check(self, peer: str, *, now: float) -> None:
        """Warn of the waits that the last check has found, too."""
        if now < self._checked_at + _CHECK_INTERVAL:
            return
        self._checked_at = now
        before = self._waits
        self._waits = self._current_waits()
        for text in sorted(text for text, _ in before & self._waits):
            if self._throttle.admit(now, text):
                _log.warning(text, peer, extra={"event": "streams.full", "peer": peer})

    def _current_waits(self) -> set[tuple[str, object]]:
        """Return the warning for each limit that is used up, with a value that changes if there is progress."""
        session = self._session
        calls = self._calls.queue
        writers = self._writers.queue
        waits: set[tuple[str, object]] = set()
        if calls and not session.has_places(0):
            waits.add((_NO_PLACES, next(iter(calls))))
        if len(writers) > 1:  # a lone writer that waits for its reader is ordinary backpressure
            first = next(iter(writers))
            waits.add((_NO_CREDIT, (first.stream_id, first.sent)))
        if session.streams.is_exhausted:
            waits.add((_NO_WINDOW, None))
        return waits
