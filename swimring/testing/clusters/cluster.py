"""The interface that simulated clusters (`SimCluster`) and clusters of processes (`RealCluster`) have in common.

Annotate the fixture with `Cluster` in a test that runs on both. A method that a cluster of processes cannot offer skips
the test and names the reason.

A *sweep* runs a test under many seeds. A *tunnel* carries calls through a third node while the direct link is broken.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

lazy from swimring._internal.durations import Duration
lazy from swimring.identity import KeyLike
lazy from swimring.service import Middleware, ResourceReplacement, Service
lazy from swimring.swim import Profile
lazy from swimring.testing.simulated.sim_cluster import Invariant
lazy from swimring.testing.world.network.packet_faults import Fault
lazy from swimring.testing.world.storage.disk import DiskFault

lazy from .cluster_faults import FaultBlock
lazy from .cluster_node import Beside, ClusterNode, Nodes
lazy from .fault_plans import FaultKind, FaultStep
lazy from .load import Action, Check, Load


class Cluster(Protocol):
    """The nodes n1, n2, ... of one cluster and the faults they can be put under; `SimCluster` documents each method.

    Async fixtures, and those that take ``cluster``, run inside the simulation. They serve one test, and end before the
    cluster. pytest-trio's ``nursery`` works as in other tests. Its clocks have no effect. The workers of ``pytest -n
    auto`` share the processors of a sweep.

    Under Hypothesis's ``@given``, each example gets a new cluster and new async fixtures, while plain fixtures are
    shared. Set ``deadline=None``. Such a test is not explored, reduced or run twice.

    time-machine sets your code's date on all simulated hosts, and moves no timer. Only ``tick=False`` is repeatable. On
    real processes, time-machine and freezegun change only the test's own date.
    """

    name: str

    @property
    def nodes(self) -> Sequence[ClusterNode]:
        """All nodes ever started, in the order of their first start."""
        ...

    @property
    def running(self) -> Sequence[ClusterNode]:
        """The nodes whose process runs, paused ones included."""
        ...

    @property
    def awake(self) -> Sequence[ClusterNode]:
        """The nodes whose process runs and is not paused."""
        ...

    async def start(
        self,
        count: int,
        *services: Service,
        web: object = None,
        beside: Beside | None = None,
        profile: Profile | str = "lan",
        weight: int = 1,
        zone: str = "",
        middleware: Sequence[Middleware] = (),
        resources: Sequence[ResourceReplacement] = (),
        **settings: Any,
    ) -> Sequence[ClusterNode]:
        """Start ``count`` more nodes; return when all have joined."""
        ...

    def owner_of(self, key: KeyLike, service: Service | str | None = None) -> ClusterNode:
        """Return the owner of ``key``, on which all `awake` nodes have to agree."""
        ...

    def owners_of(self, key: KeyLike, service: Service | str | None = None) -> dict[str, str]:
        """Return the name of the owner of ``key`` in the ring of each `awake` node, by the name of that node."""
        ...

    async def settled(self, *, sent_calls: bool = False, consumers: bool = False) -> float:
        """Wait until all `awake` nodes agree on members and rings, and if asked until their queues are empty."""
        ...

    def load[T](
        self,
        action: Action[T],
        *,
        rate: float,
        check: Check[T] | None = None,
        patience: Duration = 60.0,
        only: Iterable[int] | None = None,
        give_up: float = 0.0,
        give_up_within: Duration = 0.05,
    ) -> AbstractAsyncContextManager[Load[T]]:
        """Make calls at random moments while the block runs."""
        ...

    def check(self, *invariants: Invariant | Callable[[], Invariant]) -> None:
        """Check ``invariants`` at every event."""
        ...

    async def nothing_left(self, *, after: Duration = 2.0) -> None:
        """Wait until the cluster has settled, and check that no node has work left. Real processes skip the test."""
        ...

    async def power_cut(self, seconds: Duration = 1.0) -> None:
        """End all running nodes at once, and start them after ``seconds``; return when all have joined."""
        ...

    async def random_faults(
        self, seconds: Duration, *, kinds: Iterable[FaultKind] = ..., at_most: int = 1, among: Nodes | None = None
    ) -> list[FaultStep]:
        """Break the cluster for about ``seconds``, by a plan from the seed; return the plan."""
        ...

    async def random_fault(
        self, *, kinds: Iterable[FaultKind] = ..., at_most: int = 1, among: Nodes | None = None
    ) -> FaultStep:
        """Run one step of `random_faults` at once, and return it."""
        ...

    async def run_faults(self, plan: Iterable[FaultStep], *, lasting: Duration | None = None) -> None:
        """Run the steps of a plan, such as some of those that `random_faults` has returned."""
        ...

    async def proxy(self, variable: str, url: str) -> ClusterNode:
        """Put a real TCP server on the network of the cluster; return it, for faults of the network such as `one_way`.

        Each node finds ``url`` in the environment variable ``variable``, with a host and port of its own. This needs
        ``--swimring-real-faults``, and skips the test otherwise.

        Behind a cut, the proxy accepts a connection and then stays silent. A proxy takes only faults of the network. If
        it has had one and no node has ever used it, the test fails.

        Raises:
            ConfigError: a node was started already, ``variable`` is no name or is taken, or ``url`` is neither
                ``HOST:PORT`` nor a URL with one host and port.
        """
        ...

    def inject(self, fault: Fault) -> FaultBlock:
        """Apply a fault of your own to the network: see `swimring.testing.Fault`."""
        ...

    def inject_disk(self, fault: DiskFault) -> FaultBlock:
        """Apply a fault of your own to the disks: see `swimring.testing.DiskFault`."""
        ...

    def partition(self, one: Nodes, other: Nodes) -> FaultBlock:
        """Cut the two groups from each other, also their tunnels; the remaining nodes reach both."""
        ...

    def isolate(self, nodes: Nodes) -> FaultBlock:
        """Cut ``nodes`` from all others."""
        ...

    def one_way(self, source: Nodes, target: Nodes) -> FaultBlock:
        """Cut the direction from ``source`` to ``target``, also in tunnels; the other direction works."""
        ...

    def break_link(self, one: Nodes, other: Nodes, *, one_way: bool = False) -> FaultBlock:
        """Drop the packets between the groups, or ``one_way``. Their calls may take a tunnel through a third node."""
        ...

    def flapping(self, one: Nodes, other: Nodes, *, interval: Duration) -> AbstractAsyncContextManager[None]:
        """Alternate between a partition and a whole network every ``interval`` seconds."""
        ...

    def loss(self, probability: float, nodes: Nodes | None = None) -> FaultBlock:
        """Lose datagrams with this probability; segments and handshakes arrive late, after retransmission."""
        ...

    def duplication(self, probability: float, nodes: Nodes | None = None) -> FaultBlock:
        """Deliver datagrams twice with this probability."""
        ...

    def reordering(self, probability: float, nodes: Nodes | None = None) -> FaultBlock:
        """Delay datagrams by up to 50 ms with this probability, so that later ones overtake them."""
        ...

    def corruption(self, probability: float, nodes: Nodes | None = None) -> FaultBlock:
        """Flip a bit of a datagram with this probability; checksums detect it in segments, which are sent again."""
        ...

    def latency(self, low: Duration, high: Duration, nodes: Nodes | None = None, *, tail: Duration = 0.0) -> FaultBlock:
        """Let packets travel ``low`` to ``high`` seconds, plus an exponentially distributed time of mean ``tail``."""
        ...

    def bandwidth(self, bytes_per_second: float, nodes: Nodes | None = None) -> FaultBlock:
        """Limit each direction between two nodes to ``bytes_per_second``."""
        ...

    def refuse(self, nodes: Nodes) -> FaultBlock:
        """Let ``nodes`` refuse new connections; existing ones and datagrams work."""
        ...

    def half_open(self, one: Nodes, other: Nodes) -> FaultBlock:
        """Silently drop everything on connections that are open between the groups; new connections work."""
        ...

    def clock_skew(self, seconds: Duration, nodes: Nodes) -> FaultBlock:
        """Set the wall clocks of ``nodes`` forward by ``seconds`` (back if negative), and back again at the end."""
        ...

    def clock_drift(self, rate: float, nodes: Nodes) -> FaultBlock:
        """Let the boot clocks of ``nodes`` gain ``rate`` seconds a second: 0.001 gains 1 ms a second."""
        ...

    def full_disk(self, nodes: Nodes | None = None) -> FaultBlock:
        """Let writing and appending raise `swimring.StoreFull`."""
        ...

    def failing_disk(self, probability: float, nodes: Nodes | None = None) -> FaultBlock:
        """Let operations raise `swimring.StoreError` with this probability."""
        ...

    def slow_disk(self, low: Duration, high: Duration, nodes: Nodes | None = None) -> FaultBlock:
        """Let operations take ``low`` to ``high`` seconds."""
        ...

    def torn_writes(self, nodes: Nodes | None = None) -> FaultBlock:
        """Keep only part of an append that a crash interrupts, or zeros; and of unsynced data of lost machines."""
        ...

    def forgetful_disk(self, nodes: Nodes | None = None) -> FaultBlock:
        """Let a killed process lose its unsynced data, as a lost machine does."""
        ...

    def storage_away(self, nodes: Nodes | None = None) -> FaultBlock:
        """Cut ``nodes`` from the database of durable keys. Requests that are in flight lose their answers."""
        ...

    def slow_storage(self, low: Duration = 0.1, high: Duration = 1.0, nodes: Nodes | None = None) -> FaultBlock:
        """Let each request to the database, and each answer, travel ``low`` to ``high`` seconds."""
        ...

    def failing_storage(self, probability: float, nodes: Nodes | None = None) -> FaultBlock:
        """Lose requests to the database, and its answers, with this probability. Some of the requests arrive late."""
        ...
