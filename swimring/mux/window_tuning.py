"""The window that a stream's writer asks for: *window auto-tuning*, as in TCP and gRPC.

A stream moves at most one window in a round trip, so the default of 512 KiB allows 6 MiB/s at 80 ms on any link. A
larger fixed window would be held by each slow reader. So the writer measures how fast its reader reads, and *borrows*
the difference from the connection's window: see `SendWindow.borrow`.

    the peer is     the window is                                       because
    far             1.5 times what is read in a round trip              the link stays full, and its queue short
    near            what is read in 50 ms, at most 2 MiB, if the        both processes wake less often
                    stream has the connection to itself

While the window is what limits the stream, it grows. When the link or the reader limits it, it stops growing or
shrinks. Invariant: a window follows from what the reader has read, so a slow reader keeps the window that its side has
announced in the handshake.
"""

import math
from typing import Final

from .limits import MIB

_GAIN: Final = 1.5
"""Round trips of data that may be in flight. On a full link with a deep queue, a call beside them takes as many."""
_FAR: Final = 0.005
"""Seconds of a round trip from which on a peer is far. Below it, a stalled process could make near look far."""
_PING_INTERVAL: Final = 1.0
_NEAR_WINDOW: Final = 2 * MIB
_NEAR_PERIOD: Final = 0.05
"""Seconds of reading that a near window holds. The first call beside the stream may wait behind that much.

A busy machine stops either process for tens of milliseconds. With a shorter period, each stop would shrink the window.
"""
_SHARED_FOR: Final = 1.0
"""Seconds after the start of another call for which more are expected, so that a near stream does not borrow."""


class RoundTrip:
    """The shortest round trip of a connection's timed pings.

    A longer one includes the time in a queue, which a larger window would only make longer.
    """

    __slots__ = ("_asked_at", "_shortest", "is_awaited")

    def __init__(self) -> None:
        self._shortest = math.inf
        self._asked_at = -math.inf
        self.is_awaited = False
        """Whether a timed ping has no answer yet."""

    @property
    def far_seconds(self) -> float | None:
        """The round trip to a far peer; None if the peer is near, or no ping has been answered."""
        return self._shortest if _FAR <= self._shortest < math.inf else None

    def is_ping_due(self, now: float) -> bool:
        """Return whether to time a ping. None is needed once the peer is near, because the shortest only shrinks."""
        if self.is_awaited or self._shortest < _FAR:
            return False
        return now >= self._asked_at + _PING_INTERVAL

    def note_ping(self, now: float) -> None:
        """Begin to time a ping."""
        self.is_awaited = True
        self._asked_at = now

    def note_pong(self, now: float) -> None:
        """End the timing. An answer that no ping has asked for is ignored."""
        if self.is_awaited:
            self.is_awaited = False
            self._shortest = min(self._shortest, now - self._asked_at)


class ReadMeter:
    """Measures how fast one stream is read, sample after sample, and derives the window from each sample."""

    __slots__ = ("_activity", "_began", "_read_before", "_shared_until")

    def __init__(self, *, read: int, activity: int, now: float) -> None:
        """Begin the first sample. The arguments are those of `note_activity` and `end_sample`."""
        self._began = now
        self._read_before = read
        self._activity = activity
        self._shared_until = -math.inf

    def note_activity(self, activity: int, *, now: float) -> None:
        """Notice other calls on the connection, by a change of `Session.activity`."""
        if activity != self._activity:
            self._activity = activity
            self._shared_until = now + _SHARED_FOR

    def end_sample(self, *, read: int, round_trip: float | None, is_only_stream: bool, now: float) -> int | None:
        """Return the window to ask for, and begin the next sample. Return None if this one is too short to judge.

        ``read`` counts all bytes of the stream whose credit has returned. ``round_trip`` is `RoundTrip.far_seconds`.
        """
        elapsed = now - self._began
        count = read - self._read_before
        if round_trip is not None:
            if elapsed < round_trip:  # credit arrives in bursts, within which every reader seems quick
                return None
            window = _GAIN * count * round_trip / elapsed
        elif not is_only_stream or now < self._shared_until:
            window = 0
        elif elapsed >= _NEAR_PERIOD:
            window = min(count * _NEAR_PERIOD / elapsed, _NEAR_WINDOW)
        elif count >= _NEAR_WINDOW:  # the rest of the period could not change the result
            window = _NEAR_WINDOW
        else:
            return None
        self._began = now
        self._read_before = read
        return int(window)
