"""Decides what happens to each packet of a simulated network: whether it arrives, and when.

`NetworkCore` has the faults that are in force and the seeded random numbers, and all simulated sockets ask it. The
other classes keep the books: `Trace` hashes each delivery, so that two runs can be compared, `Counters` has the traffic
of a host, and `Life` the sockets that end when a host's process does.

A packet is a datagram of UDP, a handshake that opens a TCP connection, or a segment with bytes of such a connection.
Each fault gives it a `Verdict`, such as that it is cut off, or lost with some probability.
"""

import hashlib
import math
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict, dataclass
from typing import Final, Protocol

import trio
from trio_util import RepeatedEvent

from swimring.testing.world.runtime.delivery_queue import DeliveryQueue
from swimring.testing.world.runtime.gaps import LACKS_BLOCK, MET_NO_PACKET, Gap, open_gap_at_caller

from .packet_faults import PASS, REFUSED, Fault, Latency, Packet, PacketKind, Partition, Verdict

RETRANSMIT_AFTER: Final = 0.2
"""Seconds until a lost or stalled segment or handshake is sent again; doubled for each further loss, as TCP does."""

_MOST_RETRANSMISSIONS: Final = 8
_LONGEST_DETOUR: Final = 0.05
_LONGEST_QUEUE: Final = 1.0
"""Seconds that a datagram may wait for a link of limited bandwidth. If the queue is longer, it is lost."""
_WITHIN_A_HOST: Final = Latency(low=0.00002, high=0.00005)
_TRACE_KEEPS: Final = 200


class Trace:
    """A hash of all deliveries in order. Equal digests mean the same bytes at the same virtual times.

    The descriptions of the last 200 deliveries are kept for people.
    """

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=16)
        self._last: deque[str] = deque(maxlen=_TRACE_KEEPS)
        self._count = 0
        self.events: list[tuple[float, str, bytes]] | None = None
        """A list that gets all further deliveries, to compare two runs."""

    def __repr__(self) -> str:
        return f"<Trace of {self._count} deliveries, {self.digest}>"

    def record(self, now: float, what: str, payload: bytes = b"") -> None:
        """Add one delivery at virtual time ``now`` (seconds)."""
        line = f"{now:.9f} {what} {len(payload)}"
        self._hash.update(f"{line}\n".encode())
        self._hash.update(payload)
        self._last.append(line)
        self._count += 1
        if self.events is not None:
            self.events.append((now, what, payload))

    @property
    def digest(self) -> str:
        """The hash so far, in hexadecimal."""
        return self._hash.hexdigest()

    @property
    def count(self) -> int:
        """The number of deliveries."""
        return self._count

    @property
    def last(self) -> tuple[str, ...]:
        """The time, description and size of the last 200 deliveries, oldest first."""
        return tuple(self._last)


@dataclass(frozen=True, slots=True, kw_only=True)
class HostStatistics:
    """The traffic of one host since the simulation began, over all its lives."""

    datagrams_sent: int
    datagrams_received: int
    datagram_bytes_sent: int
    stream_bytes_sent: int
    stream_bytes_received: int
    connections_dialled: int


@dataclass(slots=True)
class Counters:
    """The running totals behind `HostStatistics`."""

    datagrams_sent: int = 0
    datagrams_received: int = 0
    datagram_bytes_sent: int = 0
    stream_bytes_sent: int = 0
    stream_bytes_received: int = 0
    connections_dialled: int = 0

    def snapshot(self) -> HostStatistics:
        """Return the current totals."""
        return HostStatistics(**asdict(self))


class Resource(Protocol):
    """A socket or a store that ends with the process that opened it."""

    def abort(self, *, silently: bool) -> None:
        """End with the process. Unless ``silently``, peers get what a kernel sends for a killed process."""
        ...


class Life:
    """One life of a host, from a start of its process to the end, and the resources that the process has opened."""

    def __init__(self, host: str, number: int, counters: Counters) -> None:
        """Begin life ``number`` of ``host``."""
        self.host = host
        self.number = number
        self.counters = counters
        self.alive = True
        self.process: Resource | None = None
        """The program or node that runs in this life, and is killed at its end."""
        self._sockets: dict[Resource, None] = {}  # a dict keeps the order of opening, in which they end

    def __repr__(self) -> str:
        return f"<Life {self.number} of {self.host}, {'running' if self.alive else 'over'}>"

    def opened(self, resource: Resource) -> None:
        """Add ``resource``."""
        self._sockets[resource] = None

    def closed(self, resource: Resource) -> None:
        """Remove ``resource``."""
        self._sockets.pop(resource, None)

    def end(self, *, silently: bool) -> None:
        """Abort all open resources, and then the process: whatever its end sets off can send nothing."""
        self.alive = False
        for resource in list(self._sockets):
            resource.abort(silently=silently)
        self._sockets.clear()
        if self.process is not None:
            self.process.abort(silently=silently)


class NetworkCore:
    """The rules of one simulated network: verdicts, travel times, and what waits for the end of a fault."""

    def __init__(self, *, rng: random.Random, latency: Latency, resolution: float) -> None:
        self.rng = rng
        self.trace = Trace()
        self.deliveries = DeliveryQueue(resolution=resolution)
        self.silent_hosts: set[str] = set()
        """The hosts whose machine is lost."""
        self._latency = latency
        self._connections = 0
        self._busy_until: dict[tuple[str, str], float] = {}
        """By source and target, when a link of limited bandwidth will have sent all that is queued."""
        self._faults: list[tuple[Fault, Gap]] = []
        """The faults in force, each with the gap that the first affected packet closes."""
        self._fault_ended = RepeatedEvent()
        self._stalled: dict[Callable[[], None], None] = {}
        self.healed_at = -math.inf

    @property
    def quiet_for(self) -> float:
        """Seconds since the last fault has ended; 0 while one is in force."""
        return 0.0 if self._faults else trio.current_time() - self.healed_at

    def inject(self, fault: Fault) -> AbstractContextManager[None]:
        """Apply ``fault`` within the block."""
        return self.applied(fault, open_gap_at_caller(LACKS_BLOCK))

    @contextmanager
    def applied(self, fault: Fault, gap: Gap) -> Iterator[None]:
        """Apply ``fault`` within the block, and close ``gap`` once it has affected a packet."""
        gap.explain(MET_NO_PACKET)
        self._faults.append((fault, gap))
        try:
            yield
        finally:
            for index, (known, _) in enumerate(self._faults):
                if known is fault:
                    del self._faults[index]
                    break
            self.resume_stalled()

    def resume_stalled(self) -> None:
        """Retry everything that waits for the end of a fault."""
        self.healed_at = trio.current_time()
        stalled = self._stalled
        self._stalled = {}
        for resume in stalled:
            resume()
        self._fault_ended.set()

    def stall(self, resume: Callable[[], None]) -> None:
        """Call ``resume`` when a fault ends."""
        self._stalled[resume] = None

    def judge(self, source: str, target: str, kind: PacketKind, *, connection: int = 0) -> Verdict:
        """Return the combined verdict of all faults on a packet."""
        if source == target:
            return PASS
        verdict = Verdict(cut=True) if source in self.silent_hosts or target in self.silent_hosts else PASS
        if self._faults:
            packet = Packet(source=source, target=target, kind=kind, connection=connection)
            for fault, gap in self._faults:
                of_fault = fault.judge(packet)
                if of_fault is PASS:
                    continue
                verdict = verdict.and_also(of_fault)
                if kind is PacketKind.HANDSHAKE or of_fault != REFUSED:
                    gap.close()
        return verdict

    async def wait_for_tunnel(self, source: str, target: str) -> None:
        """Wait while a partition separates ``source`` from ``target``. Without one, this is no checkpoint.

        Two nodes can tunnel their connection through a third one, whose links are whole. A partition has to stop that
        too, so the tunnel waits here.
        """
        while gaps := self._gaps_of_partitions(source, target):
            for gap in gaps:
                gap.close()
            await self._fault_ended.wait()

    def _gaps_of_partitions(self, source: str, target: str) -> list[Gap]:
        return [gap for fault, gap in self._faults if isinstance(fault, Partition) and fault.separates(source, target)]

    @property
    def connections(self) -> int:
        """The number of connections so far, which is the number of the latest."""
        return self._connections

    def next_connection(self) -> int:
        """Return the number of a new connection."""
        self._connections += 1
        return self._connections

    def travel_time(self, source: str, target: str, verdict: Verdict) -> float:
        """Draw the seconds that one transmission takes."""
        if source == target:
            return _WITHIN_A_HOST.draw(self.rng)
        seconds = (verdict.latency or self._latency).draw(self.rng)
        if verdict.detour and self.rng.random() < verdict.detour:
            seconds += self.rng.uniform(0, _LONGEST_DETOUR)
        return seconds

    def queueing_delay(self, source: str, target: str, verdict: Verdict, size: int) -> float:
        """Queue ``size`` bytes on a link of limited bandwidth; return the seconds until they have left."""
        if verdict.bandwidth == math.inf:
            return 0.0
        now = trio.current_time()
        left = max(now, self._busy_until.get((source, target), now)) + size / verdict.bandwidth
        self._busy_until[source, target] = left
        return left - now

    def datagram_arrival(
        self, payload: bytes, source: str, target: str, verdict: Verdict
    ) -> tuple[float, bytes] | None:
        """Return the seconds until one copy of a datagram arrives, and its content then; None if it is lost."""
        if verdict.bandwidth != math.inf:
            waiting = self._busy_until.get((source, target), 0.0) - trio.current_time()
            if waiting > _LONGEST_QUEUE:
                return None
        if verdict.corruption and payload and self.rng.random() < verdict.corruption:
            flipped = bytearray(payload)
            flipped[self.rng.randrange(len(flipped))] ^= 1 << self.rng.randrange(8)
            payload = bytes(flipped)
        delay = self.queueing_delay(source, target, verdict, len(payload))
        return delay + self.travel_time(source, target, verdict), payload

    def retransmission_delay(self, verdict: Verdict) -> float:
        """Draw how often a segment or handshake is lost; return the seconds until it is sent for the last time."""
        lost = 0
        spoilt = 1 - (1 - verdict.loss) * (1 - verdict.corruption)
        while spoilt and lost < _MOST_RETRANSMISSIONS and self.rng.random() < spoilt:
            lost += 1
        # The sum of `lost` waits, each twice as long as the one before.
        return RETRANSMIT_AFTER * ((1 << lost) - 1)

    async def send_handshake(self, source: str, target: str) -> Verdict:
        """Wait until a handshake packet has arrived, after cuts and losses; return the verdict on its arrival."""
        while True:
            verdict = self.judge(source, target, PacketKind.HANDSHAKE)
            if not verdict.cut:
                await trio.sleep(self.retransmission_delay(verdict) + self.travel_time(source, target, verdict))
                verdict = self.judge(source, target, PacketKind.HANDSHAKE)
                if not verdict.cut:
                    return verdict
            await self._fault_ended.wait()
            await trio.sleep(RETRANSMIT_AFTER)
