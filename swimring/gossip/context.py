"""The parts that the tasks of gossip share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from swimring._internal.value_class import value_class

if TYPE_CHECKING:
    import random

    from swimring.net import Network
    from swimring.swim import Profile

    from .broadcasts import Broadcasting
    from .observed_membership import ObservedMembership
    from .packet_sender import PacketSender
    from .pending_probes import PendingProbes


@value_class
class Context:
    """The tables of one node's gossip, and its ways to the other members. It refers to no task."""

    observed: ObservedMembership
    broadcasting: Broadcasting
    sender: PacketSender
    pending_probes: PendingProbes
    network: Network
    profile: Profile
    rng: random.Random
