"""Faults of the simulated network. A fault is a value that gives each packet a verdict until its `with` block ends.

Faults never affect packets within one host.
"""

import enum
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol, TypeAlias
lazy import random

from swimring.errors import ConfigError

Hosts: TypeAlias = str | Iterable[str]
"""One host, or several."""


class PacketKind(enum.Enum):
    """The kind of a packet."""

    DATAGRAM = "datagram"
    HANDSHAKE = "handshake"
    SEGMENT = "segment"


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """A distribution of travel times in seconds: uniform from ``low`` to ``high``, plus an exponential ``tail``.

    Attributes:
        low: the shortest time.
        high: the longest time without the tail.
        tail: the mean of the exponentially distributed part; 0 for none.
    """

    low: float
    high: float
    tail: float = 0.0

    def __post_init__(self) -> None:
        if not 0 <= self.low <= self.high or self.tail < 0:
            raise ConfigError("latency", (self.low, self.high, self.tail), "0 <= low <= high and tail >= 0, in seconds")

    def draw(self, rng: random.Random) -> float:
        """Draw the travel time of one packet."""
        seconds = rng.uniform(self.low, self.high)
        return seconds + rng.expovariate(1 / self.tail) if self.tail else seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet:
    """The facts about a packet that a fault can use.

    Attributes:
        source: the host that sends it.
        target: the host that it is sent to.
        kind: its kind.
        connection: the number of the connection of a segment. Connections are numbered from 1.
    """

    source: str
    target: str
    kind: PacketKind
    connection: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The effect of faults on a packet.

    Attributes:
        cut: nothing passes: a datagram is lost, a handshake or a segment waits until the fault ends.
        refused: a handshake is answered with a refusal; datagrams and segments are not affected.
        loss: the probability that a datagram is lost, or that a handshake or segment is sent again.
        duplicate: the probability that a datagram arrives twice.
        latency: replaces the default latency.
        detour: the probability that a datagram takes up to 50 ms more, so that later ones overtake it.
        corruption: the probability that a bit of a datagram flips; a segment is sent again, because of its checksum.
        bandwidth: bytes per second in each direction; datagrams that would wait for over 1 s are lost.
    """

    cut: bool = False
    refused: bool = False
    loss: float = 0.0
    duplicate: float = 0.0
    latency: Latency | None = None
    detour: float = 0.0
    corruption: float = 0.0
    bandwidth: float = math.inf

    def and_also(self, other: Verdict) -> Verdict:
        """Combine two verdicts: probabilities are independent; the later latency and the smaller bandwidth apply."""
        if self is PASS:
            return other
        return Verdict(
            cut=self.cut or other.cut,
            refused=self.refused or other.refused,
            loss=_either(self.loss, other.loss),
            duplicate=_either(self.duplicate, other.duplicate),
            latency=other.latency or self.latency,
            detour=_either(self.detour, other.detour),
            corruption=_either(self.corruption, other.corruption),
            bandwidth=min(self.bandwidth, other.bandwidth),
        )


def _either(first: float, other: float) -> float:
    return 1 - (1 - first) * (1 - other)


PASS = Verdict()
"""The verdict of a fault that does not affect a packet."""
REFUSED = Verdict(refused=True)
"""A verdict that affects only handshakes."""


class Fault(Protocol):
    """An object that judges packets: one of the faults below, or your own."""

    def judge(self, packet: Packet) -> Verdict:
        """Return the effect on ``packet``, `PASS` if there is none. The same packet always gets the same verdict."""
        ...


@dataclass(frozen=True, slots=True)
class BrokenLink:
    """A cut between ``sources`` and ``targets`` that stops only packets, so that nodes can tunnel around it."""

    sources: frozenset[str]
    targets: frozenset[str]
    one_way: bool = False
    """Whether packets from a target to a source still pass."""

    def judge(self, packet: Packet) -> Verdict:
        """Cut the packets between the two sides."""
        return Verdict(cut=True) if self.separates(packet.source, packet.target) else PASS

    def separates(self, source: str, target: str) -> bool:
        """Return whether the way from ``source`` to ``target`` is cut."""
        if source in self.sources and target in self.targets:
            return True
        return not self.one_way and source in self.targets and target in self.sources


@dataclass(frozen=True, slots=True)
class Partition(BrokenLink):
    """A cut that keeps its sides apart: it also stops the tunnels that nodes open through a third one."""


@dataclass(frozen=True, slots=True)
class Isolation:
    """A cut between ``hosts`` and all others."""

    hosts: frozenset[str]

    def judge(self, packet: Packet) -> Verdict:
        """Cut packets between a host inside and one outside."""
        return Verdict(cut=True) if (packet.source in self.hosts) != (packet.target in self.hosts) else PASS


@dataclass(frozen=True, slots=True)
class Refusal:
    """A refusal of all new connections to ``hosts``, as by a firewall that rejects them."""

    hosts: frozenset[str]

    def judge(self, packet: Packet) -> Verdict:
        """Refuse handshakes with these hosts."""
        return REFUSED if packet.target in self.hosts else PASS


@dataclass(frozen=True, slots=True)
class Stale:
    """A silent cut of the connections between ``one`` and ``other`` with numbers up to ``last``."""

    one: frozenset[str]
    other: frozenset[str]
    last: int

    def judge(self, packet: Packet) -> Verdict:
        """Cut the segments of these connections."""
        if packet.kind is not PacketKind.SEGMENT or packet.connection > self.last:
            return PASS
        ends = (packet.source, packet.target)
        between = any(a in self.one and b in self.other for a, b in (ends, ends[::-1]))
        return Verdict(cut=True) if between else PASS


@dataclass(frozen=True, slots=True)
class PacketFault:
    """One verdict for all packets from or to ``hosts``; None for all packets."""

    verdict: Verdict
    hosts: frozenset[str] | None = None

    def judge(self, packet: Packet) -> Verdict:
        """Return the verdict for packets of these hosts."""
        affected = self.hosts is None or packet.source in self.hosts or packet.target in self.hosts
        return self.verdict if affected else PASS


def host_set(hosts: Hosts) -> frozenset[str]:
    """Return one host or several as a set."""
    return frozenset({hosts} if isinstance(hosts, str) else hosts)


def chance(value: float, setting: str) -> float:
    """Return ``value`` if it is a probability.

    Raises:
        ConfigError: it is not between 0 and 1.
    """
    if not 0 <= value <= 1:
        raise ConfigError(setting, value, "a chance is a number from 0 to 1")
    return value
