"""Timing and size constants of the membership protocol: one profile for each kind of network.

All durations are in seconds. The values are those of hashicorp/memberlist for the same kind of network; where they
differ, the field gives the reason.

The sizes of metadata and frames, and the number of members, are no fields of a profile: every member has to be able to
read what any other writes.
"""

import functools
import math
from dataclasses import dataclass, fields
from typing import Final

from swimring._internal.durations import convert_fields
from swimring.errors import ConfigError
from swimring.identity import MAX_NAME_CHARACTERS

DATAGRAM_BUDGET: Final = 1400  # fits an Ethernet frame with space for IPv6, UDP and a tunnel
SMALLEST_BUDGET: Final = 1232  # fits an MTU of 1,280, the least that IPv6 allows
_LARGEST_RECORD: Final = 1300  # the largest record in an ack between members with the longest names, sealed
LARGEST_BROADCAST: Final = 750
"""The most bytes of name and payload, encoded. Sealed and between members with the longest names, a broadcast of this
size still fits the smallest datagram, so every member can pass it on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """The constants of the membership protocol. Start from `Profile.local`, `lan` or `wan` and `dataclasses.replace`.

    All members of a cluster should use the same profile: those with short timeouts suspect those with long ones.

    If only one member can reach a node, that node stays alive, because the others can probe it through that member.
    Within 3 minutes, each of the other members has found the member through which its probes succeed.

    Attributes:
        name: name of the preset in logs.
        probe_interval: time between two probe rounds of one node, and the length of a round. Too high: failures are
            detected late, and suspicions, which are multiples of it, last longer. Too low: a round ends before relays
            have answered, and healthy members are suspected; the number of packets grows in proportion.
        probe_timeout: how long a direct ping may stay unanswered before relays are asked; the upper bound of the
            adaptive ping timeout. Too high: no time is left in the round for relays. Too low (less than three round
            trips): relays are asked all the time.
        shortest_probe_timeout: the lower bound of the adaptive ping timeout. Too high: it does not adapt. Too low: a
            pause of the garbage collector looks like a lost datagram, and relays are asked.
        indirect_probes: how many relays are asked. Too high: each lost ping costs four more datagrams per relay. Too
            low: packet loss between two members looks like a failure. With 0, a firewall between them that also blocks
            connections does so, too.
        gossip_interval: time between two rounds of the disseminator while there are updates. Too high: updates take
            log n times as long. Too low: updates go out in many small packets instead of a few full ones.
        gossip_fanout: how many members receive each round. Too high: most of them have the updates already. Too low:
            with 1 a lost packet is made up for a round later, and the last members get updates seconds late.
        gossip_to_dead: how long a dead member still receives gossip, so that one that is in fact alive can refute. Too
            high: packets go to machines that are gone. Too low: a member that was cut off for a moment only returns
            through the reconnector.
        retransmit_multiplier: each node sends a rumour multiplier * ceil(log10(n + 1)) times. The local preset has 4
            where memberlist has 2: with 2, joins of more than ten nodes lose updates. Too high: packets are full of
            old updates. Too low: some members miss updates until the next full-state exchange.
        suspicion_alpha: the shortest suspicion is alpha * max(1, log10 n) * probe_interval. Too high: a lost machine
            keeps its keys for longer. Too low: members that are slow for a moment are declared dead, and their keys
            move away and back.
        suspicion_beta: the longest suspicion is beta times the shortest. Too high: in a small cluster, where no other
            member can confirm, failures take that much longer. Too low: a slow node that is the only accuser gets
            others declared dead too soon.
        suspicion_confirmations: after this many independent confirmations a suspicion is at its shortest. Too high: it
            never gets there. Too low: two slow nodes are enough to get a third one declared dead.
        health_limit: the upper limit of the local health score, which starts at 0 (good); intervals and timeouts are
            multiplied by the score + 1. Too high: a node that was overloaded detects failures late for minutes. Too
            low: an overloaded node goes on accusing others; with 0 it never doubts itself.
        lag_tolerance: how late the timers of this process may be, in parts of probe_timeout, before it counts as
            paused. After a pause a probe round accuses no member, and a suspicion lasts another probe_interval, so that
            answers waiting in the socket are read first. Too high: a paused process accuses members that answered
            during the pause. Too low: a busy process never detects a failure by itself.
        push_pull_interval: time between two full-state exchanges with a random member, up to 32 members. Too high: a
            member that missed a rumour stays outdated for so long. Too low: most traffic is full states of n records.
        heal_interval: time between two attempts to reach dead members and seeds; also the longest pause between the
            attempts of a node that is alone, which is at most 5 s. Too high: a partition heals so much later. Too low:
            constant connection attempts and name look-ups for machines that are gone.
        stream_patience: how long one full-state exchange may take. Too high: an address that swallows packets occupies
            one of the 16 concurrent attempts. Too low: large clusters, or slow lines, cannot join.
        leave_propagate: how long a leaving node keeps answering while its departure spreads. Too high: stopping takes
            longer. Too low: some members see a failure instead of a departure, which takes them a suspicion to detect.
        tombstone_retention: how long dead and left members are remembered; in the second half they are not passed on.
            Too high: long lists of members that never return. Too low: a member that was cut off for longer brings back
            members that left meanwhile, until they are detected as dead.
        refusals_to_confirm: how many other members must be refused a connection, too, before a refusal counts as a
            death. Too high: more datagrams, and no death is detected at once while one of them is slow. Too low: with 0
            a firewall that refuses the connections of one member gets the member behind it declared dead. None: a
            refusal proves nothing, and every death costs a suspicion; for networks whose proxies refuse connections on
            behalf of living members.
        broadcast_limit: the most bytes of one broadcast of an application, name and payload encoded. More than 750 do
            not fit every datagram and are always refused. Too high: one broadcast fills most of a datagram, and rumours
            wait. Too low: applications can only send references to their data.
        broadcast_backlog: how many broadcasts may wait for one slow listener before it loses the oldest. Too high: a
            listener that has stopped reading holds that many in memory. Too low: a burst overflows it; with 0 it
            receives nothing.
        datagram_budget: the most bytes in one datagram, its seal included. Too high: refused above 1400, since
            fragmented datagrams are lost more often. Too low: updates take more packets; refused below 1232, which
            fits an MTU of 1280. Between two members whose names have over 188 characters together, a datagram may
            have up to 1300 bytes in any case.
    """

    name: str
    probe_interval: float
    probe_timeout: float
    shortest_probe_timeout: float = 0.02
    indirect_probes: int
    gossip_interval: float
    gossip_fanout: int
    gossip_to_dead: float
    retransmit_multiplier: int = 4
    suspicion_alpha: float
    suspicion_beta: float = 6
    suspicion_confirmations: int
    health_limit: int = 8
    lag_tolerance: float = 0.5
    push_pull_interval: float
    heal_interval: float
    stream_patience: float
    leave_propagate: float
    tombstone_retention: float = 24 * 3600
    refusals_to_confirm: int | None = 2
    broadcast_limit: int = 512
    broadcast_backlog: int = 256
    datagram_budget: int = DATAGRAM_BUDGET

    def __post_init__(self) -> None:
        """Check the values.

        Raises:
            ConfigError: a number is not positive, a count is negative, or two values contradict each other.
        """
        convert_fields(self)
        for field in fields(self):
            value = getattr(self, field.name)
            if field.type is float and not (0 < value < math.inf):
                raise ConfigError(f"profile.{field.name}", value, "a duration or factor is positive and finite")
            if field.type in (int, int | None) and value is not None and value < 0:
                raise ConfigError(f"profile.{field.name}", value, "a count is not negative")
        if self.probe_timeout >= self.probe_interval:
            raise ConfigError("profile.probe_timeout", self.probe_timeout, "it is shorter than probe_interval")
        if not SMALLEST_BUDGET <= self.datagram_budget <= DATAGRAM_BUDGET:
            allowed = f"use {SMALLEST_BUDGET} to {DATAGRAM_BUDGET} bytes"
            raise ConfigError("profile.datagram_budget", self.datagram_budget, allowed)

    @property
    def largest_broadcast(self) -> int:
        """The most bytes of a broadcast that this node sends, name and payload together."""
        return min(self.broadcast_limit, LARGEST_BROADCAST)

    @property
    def longest_lag(self) -> float:
        """Seconds by which the timers of this process may be late before the process counts as paused."""
        return self.lag_tolerance * self.probe_timeout

    @property
    def relay_budget(self) -> float:
        """How long a relay waits for an ack before it sends a nack. The nack still arrives within the round."""
        return 0.8 * min(self.probe_timeout, self.probe_interval - self.probe_timeout)

    def retransmit_limit(self, members: int) -> int:
        """Return how often a node sends one rumour in a cluster of ``members``, counted as at least 10.

        A node that joins together with many others has met few of them yet and would stop too early.
        """
        return self.retransmit_multiplier * _digits(members)

    def spread_time(self, members: int) -> float:
        """Return seconds after which gossip has brought a change to all ``members``, unless packets were lost."""
        return self.gossip_interval * (self.retransmit_limit(members) + _digits(members))

    def push_pull_period(self, members: int) -> float:
        """Return the full-state interval for ``members``. It grows beyond 32 members to keep the total load flat."""
        if members <= 32:
            return self.push_pull_interval
        # 2^5 is 32, so the factor is 2 up to 64 members, 3 up to 128, and so on.
        return self.push_pull_interval * (math.ceil(math.log2(members) - 5) + 1)

    @classmethod
    def local(cls) -> Profile:
        """Return the profile for processes of one machine."""
        return cls(
            name="local",
            probe_interval=1,
            probe_timeout=0.2,
            indirect_probes=1,
            gossip_interval=0.1,
            gossip_fanout=3,
            gossip_to_dead=15,
            suspicion_alpha=3,
            suspicion_confirmations=1,
            push_pull_interval=15,
            heal_interval=3,
            stream_patience=1,
            leave_propagate=0.3,
        )

    @classmethod
    def lan(cls) -> Profile:
        """Return the profile for machines of one local network."""
        return cls(
            name="lan",
            probe_interval=1,
            probe_timeout=0.5,
            indirect_probes=3,
            gossip_interval=0.2,
            gossip_fanout=3,
            gossip_to_dead=30,
            suspicion_alpha=4,
            suspicion_confirmations=2,
            push_pull_interval=30,
            heal_interval=30,
            stream_patience=10,
            leave_propagate=1,
        )

    @classmethod
    def wan(cls) -> Profile:
        """Return the profile for machines in different places."""
        return cls(
            name="wan",
            probe_interval=5,
            probe_timeout=3,
            indirect_probes=3,
            gossip_interval=0.5,
            gossip_fanout=4,
            gossip_to_dead=60,
            suspicion_alpha=6,
            suspicion_confirmations=4,
            push_pull_interval=60,
            heal_interval=60,
            stream_patience=30,
            leave_propagate=3,
        )


def budget_between(sender: str, receiver: str, profile: Profile) -> int:
    """Return the most bytes of a datagram between these members. The largest record and broadcast always fit."""
    # `_LARGEST_RECORD` includes the two longest names in the header. Shorter names need that much less.
    spare = 2 * MAX_NAME_CHARACTERS - len(sender) - len(receiver)
    return max(profile.datagram_budget, _LARGEST_RECORD - spare)


@functools.lru_cache(maxsize=1024)
def _digits(members: int) -> int:
    return math.ceil(math.log10(max(members, 10) + 1))


PROFILES: Final = {profile.name: profile for profile in (Profile.local(), Profile.lan(), Profile.wan())}
