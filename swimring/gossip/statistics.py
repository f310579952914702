"""Statistics of the membership."""

from collections.abc import Mapping
from dataclasses import dataclass

from swimring.swim import Suspicion


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipStatistics:
    """A snapshot of the membership and its traffic.

    Attributes:
        alive: members that are alive, this node included.
        suspect: members under suspicion.
        dead: dead members that are remembered.
        left: members that have left and are remembered.
        suspicions: the running suspicions; their times are on Trio's clock.
        health: the local health score; 0 is good.
        incarnation: this node's incarnation, which starts at 1.
        rumours: rumours in the queue.
        broadcasts: broadcasts in the queue.
        broadcasts_ignored: broadcasts dropped because they were too old, malformed, or found the queue full.
        probes: probe rounds so far.
        probes_failed: probe rounds without an ack.
        exchanges: full-state exchanges so far, dialled or answered.
        records_heard: records received in them.
        datagrams_sent: datagrams handed to the network.
        datagrams_received: datagrams received, rejected ones included.
        bytes_sent: bytes of the datagrams sent.
        bytes_received: bytes of the datagrams received.
        packets: datagrams by direction and message: ``("in", "Ping")``, ``("in", "refused")``.
        misdirected: pings for another name or generation; they are not answered.
        refused: rejected packets by ``port:reason``.
    """

    alive: int
    suspect: int
    dead: int
    left: int
    suspicions: tuple[Suspicion, ...]
    health: int
    incarnation: int
    rumours: int
    broadcasts: int
    broadcasts_ignored: int
    probes: int
    probes_failed: int
    exchanges: int
    records_heard: int
    datagrams_sent: int
    datagrams_received: int
    bytes_sent: int
    bytes_received: int
    packets: Mapping[tuple[str, str], int]
    misdirected: int
    refused: Mapping[str, int]
