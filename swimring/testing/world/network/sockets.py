"""The UDP sockets and TCP listeners of the simulated network.

Each is a bounded queue, as in a kernel. The network puts in what arrives, by ``deliver``, and a task of the program
takes it out. A full socket loses further datagrams, and a full listener makes further callers retry.

A `Life` is one run of a host's process. It knows the open sockets, and calls their ``abort`` when the process ends. If
that happens ``silently``, as when the machine is lost, peers get no reset.
"""

import errno
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import trio

from swimring.identity import Address
from swimring.net import Datagrams, StreamListener

lazy from .network_core import Life
lazy from .streams import SimulatedStream

BATCH: Final = 8
"""The most datagrams that `SimulatedDatagrams.receive` returns."""
LARGEST_DATAGRAM: Final = 65_507
"""Bytes of payload."""

SendDatagram = Callable[[bytes, Address], None]


class SimulatedDatagrams(Datagrams):
    """A datagram socket with a receive buffer of ``capacity`` datagrams; further ones are lost, as in a kernel."""

    def __init__(
        self, life: Life, *, address: Address, capacity: int, send: SendDatagram, on_close: Callable[[], None]
    ) -> None:
        """Open a socket; ``send`` passes a datagram to the network."""
        self._life = life
        self._address = address
        self._capacity = capacity
        self._send = send
        self._on_close = on_close
        self._queue: deque[tuple[bytes, Address]] = deque()
        self._receiving = False
        self._receiver: trio.lowlevel.Task | None = None
        self._closed = False
        self.peer: Address | None = None
        """The port to which a program has connected this socket. Only then does it learn that a port is closed."""
        self._is_refused = False
        life.opened(self)

    def __repr__(self) -> str:
        return f"<SimulatedDatagrams {self._address} {'closed' if self._closed else 'open'}>"

    def reaches(self, to: Address) -> bool:  # noqa: ARG002 - simulated hosts have no address families
        """Return true for every address."""
        return True

    async def send(self, payload: bytes, to: Address) -> None:
        """Send at once. The sender does not notice if the datagram is lost."""
        if self._closed:
            raise trio.ClosedResourceError("this socket was closed")
        self._raise_refusal()
        if len(payload) > LARGEST_DATAGRAM:
            raise OSError(errno.EMSGSIZE, f"a datagram of {len(payload)} bytes is too long")
        self._life.counters.datagrams_sent += 1
        self._life.counters.datagram_bytes_sent += len(payload)
        self._send(payload, to)

    async def receive(self) -> list[tuple[bytes, Address]]:
        """Wait for a datagram, then return all that have arrived, up to 8."""
        if self._receiving:
            raise trio.BusyResourceError("another task is receiving from this socket")
        self._receiving = True
        try:
            parked = False
            while not (self._queue or self._closed or self._is_refused):
                self._receiver = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(self._abort_wait)
                parked = True
            if self._closed or not parked:
                # A receiver that was cancelled before the socket closed ends by the cancellation, not by an error.
                await trio.lowlevel.checkpoint()
        finally:
            self._receiving = False
        if self._closed:
            raise trio.ClosedResourceError("this socket was closed")
        self._raise_refusal()
        return [self._queue.popleft() for _ in range(min(len(self._queue), BATCH))]

    def can_receive(self) -> bool:
        """Return whether `receive` would not wait."""
        return bool(self._queue) or self._closed or self._is_refused

    def refuse(self, _payload: bytes) -> None:
        """Accept ICMP's "port unreachable" from the network: the next `send` or `receive` fails."""
        self._is_refused = True
        self._wake()

    def _raise_refusal(self) -> None:
        if self._is_refused:
            self._is_refused = False
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"no process listens on {self.peer}")

    def deliver(self, payload: bytes, source: Address) -> bool:
        """Accept a datagram from the network; return False if the buffer is full and the datagram is lost."""
        if len(self._queue) >= self._capacity:
            return False
        self._life.counters.datagrams_received += 1
        self._queue.append((payload, source))
        self._wake()
        return True

    def close(self) -> None:
        """Close; a pending `receive` raises `trio.ClosedResourceError`."""
        if not self._closed:
            self._closed = True
            self._queue.clear()
            self._life.closed(self)
            self._on_close()
            self._wake()

    def _wake(self) -> None:
        if self._receiver is not None:
            trio.lowlevel.reschedule(self._receiver)
            self._receiver = None

    def _abort_wait(self, _raise_cancel: Callable[[], Any]) -> trio.lowlevel.Abort:
        self._receiver = None
        return trio.lowlevel.Abort.SUCCEEDED

    def abort(self, *, silently: bool) -> None:  # noqa: ARG002 - a datagram socket has no peer
        """End with the process."""
        self.close()


class SimulatedListener(StreamListener):
    """A listener with a backlog of ``capacity`` connections; further callers retry, as with TCP."""

    def __init__(self, life: Life, *, address: Address, capacity: int, on_close: Callable[[], None]) -> None:
        """Refuse connections until `listen`."""
        self.listening = False
        """Whether it accepts connections."""
        self._life = life
        self._address = address
        self._capacity = capacity
        self._on_close = on_close
        self._backlog: deque[tuple[SimulatedStream, Address]] = deque()
        self._arrival = trio.lowlevel.ParkingLot()
        self._closed = False
        life.opened(self)

    def __repr__(self) -> str:
        return f"<SimulatedListener {self._address} {'closed' if self._closed else 'open'}>"

    @property
    def life(self) -> Life:
        """The life of the host that opened this listener."""
        return self._life

    @property
    def full(self) -> bool:
        """Whether the backlog is full."""
        return len(self._backlog) >= self._capacity

    def listen(self) -> None:
        """Accept connections."""
        self.listening = True

    async def accept(self) -> tuple[SimulatedStream, Address]:
        """Wait for a connection."""
        await trio.lowlevel.checkpoint()
        while not self._backlog and not self._closed:
            await self._arrival.park()
        if self._closed:
            raise trio.ClosedResourceError("this listener was closed")
        return self._backlog.popleft()

    def accept_now(self) -> tuple[SimulatedStream, Address] | None:
        """Return a connection of the backlog, if it has one."""
        return self._backlog.popleft() if self._backlog else None

    def deliver(self, stream: SimulatedStream, source: Address) -> None:
        """Accept a connection from the network into the backlog."""
        self._backlog.append((stream, source))
        self._arrival.unpark()

    def close(self) -> None:
        """Stop listening, and reset the connections in the backlog."""
        self._end(silently=False)

    def abort(self, *, silently: bool) -> None:
        """End with the process."""
        self._end(silently=silently)

    def _end(self, *, silently: bool) -> None:
        if not self._closed:
            self._closed = True
            self._life.closed(self)
            self._on_close()
            for stream, _ in self._backlog:
                stream.abort(silently=silently)
                self._life.closed(stream)
            self._backlog.clear()
            self._arrival.unpark_all()
