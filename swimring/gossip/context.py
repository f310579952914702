"""The parts that the tasks of gossip share."""

import random
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from swimring._internal.value_class import value_class
from swimring.swim import Profile
lazy from swimring.net import Network

from .broadcasts import Broadcasting
from .observed_membership import ObservedMembership
from .packet_sender import PacketSender
from .pending_probes import PendingProbes

StartDuty: TypeAlias = Callable[[str, Callable[[], Awaitable[None]]], None]
"""Starts a supervised task of the gossiper, given its name and its function."""


@value_class
class Context:
    """The tables of one node's gossip, and its ways to the other members. It refers to no task."""

    observed: ObservedMembership
    broadcasting: Broadcasting
    sender: PacketSender
    pending_probes: PendingProbes
    network: "(Network)"  # noqa: UP037 - or the class loads it
    profile: Profile
    rng: random.Random
