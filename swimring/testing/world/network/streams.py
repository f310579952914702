"""TCP connections of the simulated network.

A connection is two `SimulatedStream` objects, with a `_Pipe` for each direction. A pipe delivers its segments in order,
each after a travel time. So a lost segment is only late, as after a retransmission, and a cut link stalls all that is
behind it. A sender waits when too many of its bytes are in transit or unread, which gives real backpressure.

A connection can end in each way that a real one does: by the end of one direction's data (`_End`), by a reset from a
host that does not know it (`_Reset`), or in silence, if the other machine is lost.

The `NetworkCore` has the schedule of deliveries and the faults. Its `Verdict` on a link says what those faults do to it
now: a cut, a delay, or a bandwidth in bytes per second. A `Life` is one process of a host, from its start to its end.

TLS needs extra care, because its bytes and the length of its handshake differ in each run, whatever the seed. So a pipe
that carries TLS is ``hidden``: its content stays out of the hash by which runs are compared, and its lengths affect
neither random draws nor arrival times.
"""

import operator
import re
from collections import deque
from dataclasses import dataclass
from typing import Final

import trio

lazy from swimring.identity import Address

from .network_core import RETRANSMIT_AFTER, Life, NetworkCore
from .packet_faults import PacketKind, Verdict

_LARGEST_READ: Final = 65_536
_SMALLEST_PIECE: Final = 4096
"""The smallest piece into which a slow link cuts a segment, in bytes.

It is larger than what a TLS handshake sends at once, so that the varying length of that never changes the number of
pieces.
"""
_HIDDEN_SPLIT: Final = 3
"""The byte at which TLS data is fragmented. It is within a record's header, so the first piece completes no record."""
_TLS_HELLO: Final = re.compile(rb"\x16\x03[\x00-\x04](..[\x01\x02]|.{0,2}\Z)", re.DOTALL)
"""A handshake record with a ClientHello or a ServerHello, with which each side begins TLS (RFC 8446, 4 and 5.1).

Or only the start of its header: a proxy passes on each fragment as it arrives.
"""
_TLS_HEADER: Final = 5
# Among the first 12 records of TLS, each that is shorter than 8,192 bytes counts as 256 bytes: see `_TlsRecords`.
_HANDSHAKE_RECORDS: Final = 12
_HANDSHAKE_RECORD: Final = range(8192)
_FIXED_RECORD_SIZE: Final = 256


@dataclass(frozen=True, slots=True)
class _Data:
    content: bytes


@dataclass(frozen=True, slots=True)
class _End:
    """The end of the data of one side."""


@dataclass(frozen=True, slots=True)
class _Reset:
    """The answer of a host that does not have this connection."""


_Segment = _Data | _End | _Reset


class _TlsRecords:
    """Measures one direction of TLS for a link of limited bandwidth, with the same result in each run.

    Signatures and tickets differ in length by a few bytes, which would shift all later arrivals. So the first records
    count with a fixed size, unless they are too large for a handshake.
    """

    def __init__(self) -> None:
        self._header = b""
        self._body_left = self._count = 0

    def size_of(self, content: bytes) -> int:
        """Return the size of the records whose headers end in ``content``, the next bytes of the stream."""
        size = 0
        position = self._body_left
        while position < len(content):
            part = content[position : position + _TLS_HEADER - len(self._header)]
            self._header = self._header + part
            position = position + len(part)
            if len(self._header) == _TLS_HEADER:
                # The header of a record is its type, two bytes of version, and two bytes with the length of its body.
                length = int.from_bytes(self._header[3:])
                self._header = b""
                self._count = self._count + 1
                position = position + length
                varies = self._count <= _HANDSHAKE_RECORDS and length in _HANDSHAKE_RECORD
                size += _FIXED_RECORD_SIZE if varies else _TLS_HEADER + length
        self._body_left = position - len(content)
        return size


class _Pipe:
    """One direction of a connection. It keeps the order, and stalls as a whole while a cut stops its first segment."""

    def __init__(
        self, core: NetworkCore, source: str, target: str, destination: SimulatedStream, *, connection: int
    ) -> None:
        self._core = core
        self._connection = connection
        self._source = source
        self._target = target
        self._destination = destination
        self._queue: deque[tuple[float, _Segment]] = deque()
        self.bytes_in_flight = 0
        self.hidden: _TlsRecords | None = None

    def send(self, segment: _Segment) -> None:
        """Send one segment, which arrives after all earlier ones.

        On a slow link it arrives in pieces of a second each. In one piece, it would look like silence until its end.
        """
        verdict = self._judge()
        piece = max(verdict.bandwidth, _SMALLEST_PIECE)
        if isinstance(segment, _Data) and len(segment.content) > piece:
            for start in range(0, len(segment.content), int(piece)):
                self._send_whole(_Data(segment.content[start : start + int(piece)]), verdict)
        else:
            self._send_whole(segment, verdict)

    def _send_whole(self, segment: _Segment, verdict: Verdict) -> None:
        content = segment.content if isinstance(segment, _Data) else b""
        size = len(content) if self.hidden is None else self.hidden.size_of(content)
        due = trio.current_time() + (
            self._core.travel_time(self._source, self._target, verdict)
            + self._core.retransmission_delay(verdict)
            + self._core.queueing_delay(self._source, self._target, verdict, size)
        )
        if self._queue:
            due = max(due, self._queue[-1][0])
        self.bytes_in_flight += len(content)
        self._queue.append((due, segment))
        if len(self._queue) == 1:
            self._core.deliveries.schedule(due, self._deliver_first)

    def resume(self) -> None:
        """Retransmit the first segment after the end of a fault."""
        self._core.deliveries.schedule(trio.current_time() + RETRANSMIT_AFTER, self._deliver_first)

    def _judge(self) -> Verdict:
        return self._core.judge(self._source, self._target, PacketKind.SEGMENT, connection=self._connection)

    def _deliver_first(self) -> None:
        if self._judge().cut:
            self._core.stall(self.resume)
            return
        _, segment = self._queue.popleft()
        content = segment.content if isinstance(segment, _Data) else b""
        self.bytes_in_flight -= len(content)
        what = f"{type(segment).__name__.strip('_').lower()} {self._source}>{self._target}"
        self._core.trace.record(trio.current_time(), what, b"" if self.hidden else content)
        self._destination.deliver(segment)
        if self._queue:
            self._core.deliveries.schedule(max(self._queue[0][0], trio.current_time()), self._deliver_first)


class SimulatedStream(trio.abc.HalfCloseableStream):
    """One end of a simulated connection.

    At most ``capacity`` bytes are in transit or unread in each direction. Beyond that `send_all` waits for the reader.
    """

    def __init__(self, core: NetworkCore, life: Life, *, local: Address, capacity: int, fragmentation: float) -> None:
        """Create an end that `connect_streams` joins to another."""
        self.core = core
        self._life = life
        self.local = local
        self._capacity = capacity
        # The probability that the bytes of one write travel in two segments.
        self._fragmentation = fragmentation
        self._peer: SimulatedStream
        self._outgoing: _Pipe
        self._unread = bytearray()
        self._readable = trio.lowlevel.ParkingLot()
        self._writable = trio.lowlevel.ParkingLot()
        self._sending = self._receiving = False
        # In this order: this end was closed; the peer has reset the connection; no more data will be received; and this
        # end has sent the end of its own data.
        self._closed = self._broken = self._ended = self._end_sent = False

    def __repr__(self) -> str:
        if self._closed:
            state = "closed"
        elif self._broken:
            state = "reset"
        else:
            state = "open"
        return f"<SimulatedStream {self.local}>{self._peer.local} {state}>"

    @property
    def local_host(self) -> str:
        """The simulated host of this end."""
        return self._life.host

    def join(self, peer: SimulatedStream, *, connection: int) -> None:
        """Make ``peer`` the other end, in the connection of that number."""
        self._peer = peer
        self._outgoing = _Pipe(self.core, self._life.host, peer.local_host, peer, connection=connection)
        self._life.opened(self)

    # ------------------------------------------------------------------------------------------------ sending

    def hide_content(self) -> None:
        """Keep the bytes that this end sends, and their number, out of the trace and of all draws.

        This is for TLS: OpenSSL has random numbers of its own, and its signatures differ in length.
        """
        self._outgoing.hidden = self._outgoing.hidden or _TlsRecords()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of ``data``; wait while buffers are full."""
        content = bytes(data)
        self._start_sending()
        try:
            await trio.lowlevel.checkpoint()
            self._check_sendable()
            while content:
                sent = self._send_some(content)
                content = content[sent:]
                if content:
                    await self._writable.park()
                    self._check_sendable()
        finally:
            self._sending = False

    def send_now(self, data: bytes) -> int:
        """Send what fits into the buffers and return its size, as a non-blocking socket does; 0 if it is broken.

        Only for callers that do not share the sending side, see `swimring.net.SendsNow`.
        """
        if self._sending or self._closed or self._end_sent or self._broken:
            return 0
        return self._send_some(data)

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the buffers have space."""
        self._start_sending()
        try:
            await trio.lowlevel.checkpoint()
            self._check_sendable()
            while self._free_space() <= 0:
                await self._writable.park()
                self._check_sendable()
        finally:
            self._sending = False

    async def send_eof(self) -> None:
        """End the data of this side; receiving still works."""
        self._start_sending()
        try:
            await trio.lowlevel.checkpoint()
            if self._closed:
                raise trio.ClosedResourceError("this stream was closed")
            self.send_end()
        finally:
            self._sending = False

    def _start_sending(self) -> None:
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        self._sending = True

    def _check_sendable(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this stream was closed")
        if self._end_sent:
            raise trio.ClosedResourceError("nothing can be sent after send_eof")
        if self._broken:
            raise trio.BrokenResourceError("connection reset")

    def _free_space(self) -> int:
        return self._capacity - self._outgoing.bytes_in_flight - self._peer.unread_bytes

    @property
    def unread_bytes(self) -> int:
        """The number of bytes that have arrived here and were not received yet."""
        return len(self._unread)

    def wake_sender(self) -> None:
        """Wake tasks that wait for space, because the peer has read."""
        if self._writable:
            self._writable.unpark_all()

    def _send_some(self, content: bytes) -> int:
        """Send what fits, in one segment or at random in two; return its size."""
        if _TLS_HELLO.match(content):
            self.hide_content()
        content = content[: max(0, self._free_space())]
        if not content:
            return 0
        rng = self.core.rng
        split = 0
        if rng.random() < self._fragmentation:
            split = min(_HIDDEN_SPLIT, len(content) - 1) if self._outgoing.hidden else rng.randrange(len(content))
        if split:
            self._outgoing.send(_Data(content[:split]))
        self._outgoing.send(_Data(content[split:]))
        self._life.counters.stream_bytes_sent += len(content)
        return len(content)

    def send_end(self) -> None:
        """End the data of this side as `send_eof` does, without a checkpoint."""
        if not self._end_sent and not self._broken:
            self._end_sent = True
            self._outgoing.send(_End())

    # ---------------------------------------------------------------------------------------------- receiving

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Wait for data and return it; ``b""`` after the peer has ended its side."""
        most = _LARGEST_READ if max_bytes is None else operator.index(max_bytes)
        if most < 1:
            raise ValueError("max_bytes must be >= 1")
        if self._receiving:
            raise trio.BusyResourceError("another task is receiving on this stream")
        self._receiving = True
        try:
            if self.can_receive():
                await trio.lowlevel.checkpoint()
            while not self.can_receive():
                await self._readable.park()
        finally:
            self._receiving = False
        return self._take(most)

    def can_receive(self) -> bool:
        """Return whether `receive_some` would not wait."""
        return bool(self._unread) or self._closed or self._broken or self._ended

    @property
    def is_reset(self) -> bool:
        """Whether the peer has reset the connection."""
        return self._broken

    def end_receiving(self) -> None:
        """Let `receive_some` return ``b""`` instead of waiting, as ``shutdown(SHUT_RD)`` does."""
        self._ended = True
        self._wake()

    def put_back(self, content: bytes) -> None:
        """Let ``content``, which was just received, be received again."""
        self._unread[:0] = content
        self._life.counters.stream_bytes_received -= len(content)

    def _take(self, most: int) -> bytes:
        if self._closed:
            raise trio.ClosedResourceError("this stream was closed")
        if self._unread:
            content = bytes(self._unread[:most])
            del self._unread[:most]
            self._life.counters.stream_bytes_received += len(content)
            self._peer.wake_sender()
            return content
        if self._broken:
            raise trio.BrokenResourceError("connection reset")
        return b""

    def deliver(self, segment: _Segment) -> None:
        """Accept a segment from the network."""
        match segment:
            case _Reset():
                self._broken = True
                self._life.closed(self)
            case _Data() if self._closed or not self._life.alive:
                self._outgoing.send(_Reset())  # as TCP answers data for an unknown connection
            case _Data(content) if not self._broken:
                self._unread += content
            case _End():
                self._ended = True
        self._wake()

    def _wake(self) -> None:
        if self._readable:
            self._readable.unpark_all()
        if self._writable:
            self._writable.unpark_all()

    # ------------------------------------------------------------------------------------------------ closing

    async def aclose(self) -> None:
        """Close. Sent data still arrives; if received data is unread, the peer gets a reset instead, as with TCP."""
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self, *, reset: bool = False) -> None:
        """Close as `aclose` does, without a checkpoint. With ``reset`` the peer gets a reset in any case."""
        if self._closed:
            return
        self._closed = True
        self._life.closed(self)
        if self._unread or reset:
            self._unread.clear()
            self._outgoing.send(_Reset())
        else:
            self.send_end()
        self._wake()

    def _time_out(self) -> None:
        """Reset both ends if the buffers are still full, as a kernel does whose peer takes no data for too long."""
        if self._free_space() <= 0:  # else it was this process that stalled
            self._outgoing.send(_Reset())
            self.deliver(_Reset())

    def abort(self, *, silently: bool) -> None:
        """End with the process. The kernel resets the connection, unless the machine is lost (``silently``)."""
        if not self._closed:
            self._closed = True
            self._unread.clear()
            if not silently:
                self._outgoing.send(_Reset())
            self._wake()


def connect_streams(one: SimulatedStream, other: SimulatedStream) -> None:
    """Make two ends one connection."""
    number = one.core.next_connection()
    one.join(other, connection=number)
    other.join(one, connection=number)
