"""Keeps the queues of a tunnel's links short: *delay-based congestion control*, as in TCP Vegas and LEDBAT.

A *tunnel* is a connection between two members that a third member relays. TCP fills the queue of a slow link with
seconds of data, and gossip probes wait behind it or are lost. The two ends of a direct connection see their data get
through, and so do not declare each other dead. But a tunnel fills the links of its relay, which cannot read the data,
and has no such evidence. So the ends of a tunnel limit their bytes in flight.

The limit is the *window*, and follows what the path has just delivered. A *period* is twice the sum of the shortest
round trip and `_QUEUE`. Invariant: the window is `_LEAST_WINDOW`, plus the bytes that were sent in the last period and
are acknowledged already. So the bytes in flight arrive within about half a period.

    sender                                      receiver
    SLICE: the next bytes of its frames ------> parses them as if they came from the socket
    SLICE, which fills the window ------------>
                           <------------------- ACK: both have arrived, so the window doubles if that was quick

A *slice* is a piece of the stream of frames, cut anywhere, because one frame of 64 KiB takes seconds on such a link. An
ACK is sent between two slices, not inside them. Inside, it could wait behind the rest of a frame for which the window
has no room. If that happened on both sides at once, both would wait for ever.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from swimring.errors import RemoteProtocolError

from .frames import Kind, frame
from .limits import MAX_WINDOW
from .session import Session

_QUEUE: Final = 0.2
"""Seconds for which bytes may wait in the queues of links. That is well below the 1 s that a probe may take."""
_LEAST_WINDOW: Final = 4096
_SLICES: Final = 4
"""Slices in a window. A relay passes on only whole ones, so with one, its two links would take turns."""
_ACK_STEP: Final = _LEAST_WINDOW // _SLICES
"""Bytes that are worth an ACK."""


class _Slice(NamedTuple):
    size: int
    sent_at: float
    is_timed: bool
    """Whether the window was at its least, so that the slice has hardly waited behind others of this connection."""


class CongestionWindow:
    """The bytes that may be in flight."""

    __slots__ = ("_acknowledged", "_shortest", "_unacknowledged", "in_flight", "size")

    def __init__(self) -> None:
        self.size = _LEAST_WINDOW
        self.in_flight = 0
        self._shortest = math.inf
        self._unacknowledged: deque[_Slice] = deque()
        self._acknowledged: deque[_Slice] = deque()
        """The slices of the last period, which `size` counts."""

    @property
    def largest_slice(self) -> int:
        """The most bytes of the next slice."""
        return min(self.size // _SLICES, self.size - self.in_flight)

    @property
    def is_open(self) -> bool:
        """Whether a further slice fits."""
        return self.largest_slice >= _ACK_STEP

    @property
    def _period(self) -> float:
        return 2 * (self._shortest + _QUEUE)

    def expire(self, now: float) -> None:
        """Shrink by the slices that were sent before the last period."""
        while self._acknowledged and self._acknowledged[0].sent_at < now - self._period:
            self.size -= self._acknowledged.popleft().size

    def note_sent(self, size: int, now: float) -> None:
        """Count a slice as in flight."""
        self._unacknowledged.append(_Slice(size, now, is_timed=self.size == _LEAST_WINDOW))
        self.in_flight += size

    def note_ack(self, count: int, now: float) -> None:
        """Grow by the oldest slices in flight, which have ``count`` bytes.

        Raises:
            RemoteProtocolError: ``count`` is 0, or is not the size of whole slices.
        """
        left = count
        while self._unacknowledged and self._unacknowledged[0].size <= left:
            arrived = self._unacknowledged.popleft()
            left -= arrived.size
            self.in_flight -= arrived.size
            self.size += arrived.size
            self._acknowledged.append(arrived)
        if left or not count:
            raise RemoteProtocolError(f"an acknowledgement of {count} bytes, which is not the end of a slice")
        self._time_round_trip(self._acknowledged[-1], now)
        self.expire(now)

    def _time_round_trip(self, arrived: _Slice, now: float) -> None:
        seconds = now - arrived.sent_at
        # If a round trip has become longer than a period, each slice would expire as it is acknowledged, and the
        # window could never grow again. So a slow slice that has not queued behind our own sets the time anew.
        has_path_changed = arrived.is_timed and seconds > self._period
        if seconds < self._shortest or has_path_changed:
            self._shortest = seconds


class Pacer:
    """Stands between a session and its writer, and releases the session's bytes as the window allows."""

    __slots__ = ("_arrived", "_frame_body", "_handshake", "_held", "_now", "_session", "_window")

    def __init__(self, session: Session, now: Callable[[], float]) -> None:
        """Begin when ``session`` has accepted the hello of its peer. ``now`` is the clock."""
        assert session.peer is not None
        self._session = session
        self._now = now
        self._frame_body = session.peer.limits.frame_body
        self._window = CongestionWindow()
        self._handshake = session.bytes_to_send()
        """The rest of the handshake, before whose end the peer accepts no slice."""
        self._held = memoryview(b"")
        """Frames that the session has given up, and that have not left yet."""
        self._arrived = 0
        """Bytes of the peer that this side has not acknowledged."""

    @property
    def idle(self) -> bool:
        """As `Session.idle`."""
        return self._session.idle

    @property
    def has_bytes_to_send(self) -> bool:
        """Whether `bytes_to_send` may return some."""
        return bool(self._handshake) or self._arrived >= _ACK_STEP or (self._has_frames and self._window.is_open)

    @property
    def is_settled(self) -> bool:
        """Whether the socket may close: all has left, and the peer will send no further ACK.

        An ACK that arrived at a closed socket would reset the connection, which drops the bytes still on their way.
        """
        return not self._has_frames and self._window.in_flight < _ACK_STEP

    @property
    def _has_frames(self) -> bool:
        return bool(self._held) or self._session.has_bytes_to_send

    def note_slice(self, size: int) -> None:
        """Count a slice of the peer.

        Raises:
            RemoteProtocolError: the peer sends on without reading, until an ACK could not hold the number.
        """
        self._arrived += size
        if self._arrived > MAX_WINDOW:
            raise RemoteProtocolError(f"{self._arrived} bytes without waiting for an acknowledgement")

    def note_ack(self, count: int) -> None:
        """Count an ACK of the peer; raises as `CongestionWindow.note_ack`."""
        self._window.note_ack(count, self._now())

    def bytes_to_send(self, limit: int) -> bytes:
        """Return the ACK that is due, and one slice of at most ``limit`` bytes if the window is open."""
        parts = [self._handshake]
        self._handshake = b""
        if self._arrived >= _ACK_STEP:
            parts.append(frame(Kind.ACK, 0, 0, self._arrived.to_bytes(4, "big")))
            self._arrived = 0
        now = self._now()
        self._window.expire(now)
        if self._has_frames and self._window.is_open:
            body = self._take(min(self._window.largest_slice, self._frame_body, limit))
            self._window.note_sent(len(body), now)
            parts.append(frame(Kind.SLICE, 0, 0, body))
        return b"".join(parts)

    def _take(self, size: int) -> memoryview:
        held = self._held or memoryview(self._session.bytes_to_send(size))
        self._held = held[size:] or memoryview(b"")  # an empty view still holds its bytes
        return held[:size]
