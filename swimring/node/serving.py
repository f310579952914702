"""The parts that a node gets after it has joined its cluster."""

import trio

from swimring._internal.value_class import value_class
from swimring.ownership import Ownership
from swimring.rpc import Loopback, NodeRouter, Pool

from .node_storage import NodeStorage
from .services.running_services import RunningServices


@value_class
class Serving:
    """What makes and answers calls. Connections announce the generation, which is final only after the join."""

    router: NodeRouter
    """Sends each call that this node makes to the right member."""
    pool: Pool
    """Carries calls to and from other processes."""
    loopback: Loopback
    """Carries calls from this node to itself."""
    ownership: Ownership
    """Keeps the states of this node's keys, and its copies of other nodes' states."""
    services: RunningServices
    storage: NodeStorage
    nursery: trio.Nursery
    """Owns the tasks that handle calls."""
