"""The numbers that a node reports about itself, for programs and for monitoring.

`Counters` observes the node's calls, and has the totals behind `Node.counters`. `gather_statistics` asks each part of
the node for its present state, and returns the `NodeStatistics` of `Node.statistics`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

import trio

from swimring._internal.version import __version__
from swimring.certificates import Certificates
from swimring.gossip import Gossiper, GossipStatistics
from swimring.identity import Key
from swimring.instrument import Instrument
from swimring.node.settings import Settings
from swimring.ownership import Ownership, OwnershipStatistics
from swimring.placement import Rebalancer
from swimring.ring import CIRCLE, HashRing, ranges_of
from swimring.rpc import CallStatistics, Loopback, Pool
from swimring.swim import withdrawn_services

_NO_CALLS: Final = CallStatistics(connections=0, streams=0, calling=0, handling=0)
_DIGITS: Final = 12
"""Hexadecimal digits of a ring's version: as many as fit exactly into the floating-point numbers of monitors."""


class Counters(Instrument):
    """Counts events since the node was opened."""

    timed = False

    def __init__(self) -> None:
        self._calls = 0
        self._retries = 0
        self._failed = 0
        self._handled = 0
        self._refused = 0

    def counts(self) -> dict[str, int]:
        """Return the counts by name: calls made here, retries and failures among them, calls handled, bytes refused."""
        return {
            "calls": self._calls,
            "retries": self._retries,
            "failed": self._failed,
            "handled": self._handled,
            "refused": self._refused,
        }

    def call_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:
        """Count a call, and its failure."""
        self._calls += 1
        self._failed += outcome not in {"ok", "cancelled"}

    def call_retried(self, ns: str, cmd: str, key: Key | None, reason: str) -> None:
        """Count a retry."""
        self._retries += 1

    def handler_finished(self, ns: str, cmd: str, key: Key | None, outcome: str, seconds: float) -> None:
        """Count a handled call."""
        self._handled += 1

    def bytes_refused(self, port: str, reason: str) -> None:
        """Count a refusal of malformed bytes."""
        self._refused += 1


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatistics:
    """The state of a node in numbers, at one moment.

    Attributes:
        gossip: the membership.
        lag: the longest recent delay of timers in this process, in seconds.
        owned: for each service, the share of its ring that this node owns, from 0 to 1.
        ring_nodes: for each service, the number of nodes on its ring.
        ring_version: a number that is equal on nodes that agree about the owner of every key of every service.
        ring_sequence: how many rings this node has published.
        calls: connections to peers, and the calls made and handled by this node.
        ownership: the open keys and the copies on this node; None before the node has joined.
        withdrawn: for each service of this node, whether it is withdrawn because its health check fails.
        gauges: for each service of this node, what it reports: its copies of states, and its `Service.gauge` functions.
        version: of swimring.
        trio_version: of Trio.
    """

    gossip: GossipStatistics
    lag: float
    owned: Mapping[str, float]
    ring_nodes: Mapping[str, int]
    ring_version: int
    ring_sequence: int
    calls: CallStatistics
    ownership: OwnershipStatistics | None = None
    withdrawn: Mapping[str, bool] = field(default_factory=dict)
    gauges: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    version: str = __version__
    trio_version: str = trio.__version__
    expected_members: int = field(default=1, repr=False)
    certificate_end: float | None = field(default=None, repr=False)
    """When the first certificate in the node's chain expires, in seconds since 1970; None without ``tls``."""


def gather_statistics(
    gossiper: Gossiper,
    rebalancer: Rebalancer,
    transports: Iterable[Pool | Loopback],
    ownership: Ownership | None,
    gauges: Mapping[str, Mapping[str, float]],
    settings: Settings,
) -> NodeStatistics:
    """Collect the numbers of all parts; ``transports`` are the connection pool and the loopback."""
    snapshot = rebalancer.snapshot
    me = gossiper.me.name
    metadata = gossiper.me.metadata
    return NodeStatistics(
        gossip=gossiper.statistics(),
        lag=gossiper.lag(me) or 0.0,
        owned={name: _share(ring, me) for name, ring in snapshot.rings.items()},
        ring_nodes={name: len(ring) for name, ring in snapshot.rings.items()},
        ring_version=int(snapshot.version[:_DIGITS], 16),
        ring_sequence=snapshot.sequence,
        calls=sum((transport.statistics() for transport in transports), _NO_CALLS),
        ownership=None if ownership is None else ownership.statistics(),
        withdrawn=dict.fromkeys(metadata.services, False) | dict.fromkeys(withdrawn_services(metadata), True),
        gauges=gauges,
        expected_members=settings.expect,
        certificate_end=None if settings.certificates is None else _end_of_chain(settings.certificates),
    )


def _end_of_chain(certificates: Certificates) -> float | None:
    chain = certificates._chain()  # noqa: SLF001 - for nodes, and not for programs
    return min((validity.ends for validity in chain), default=None)


@lru_cache(maxsize=16)
def _share(ring: HashRing, name: str) -> float:
    """Return the share of one member. Rings are immutable, and monitors read the same ones repeatedly."""
    return sum(end - start for start, end in ranges_of(ring, name)) / CIRCLE
