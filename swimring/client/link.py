"""A *link* is all that a client has while it is connected: its member list, its connections and its router.

A client outlives its links. If a link has ended, the next call opens a new one by the `LinkOpener`. `LifeCycle`
decides when, and `connector` does the opening.
"""

import random
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from swimring.certificates import Certificates
from swimring.identity import Address
from swimring.mux import Limits

from .call_router import ClientRouter
from .connection_pool import ConnectionPool
from .topology import Topology


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """The members of a cluster, the connections to them, and the router of calls."""

    topology: Topology
    pool: ConnectionPool
    router: ClientRouter


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkOpener:
    """The checked arguments of `connect`."""

    open: Callable[[Link | None], AbstractAsyncContextManager[Link]]
    """Connect, to the cluster of an earlier link if there is one. A block that ends well delivers its casts."""
    seeds: tuple[Address, ...]
    limits: Limits
    certificates: Certificates | None
    rng: random.Random
