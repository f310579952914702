"""A cluster of real processes with the faults of a simulated one, which a `Relay` applies.

The relay is a proxy in the test's process, through which all traffic between the nodes passes. The test cannot make its
calls from inside of a node's process, so it needs members of its own. One member for all its calls would not do: it
reaches both sides of a partition, so it would answer the indirect probes of each for the other, and no node would ever
fail. So each life of a node (one process, from its start to its end) has a *caller*: a member without keys in the
process of the test, which faults take as part of that node's machine. It has the certificate of that node, so an access
file judges the calls of the test as it does in a simulation.

A test may also put a server of its own behind the relay, with `RelayedCluster.proxy`; "proxy" below means that.
`Relay.door` opens the port by which one machine reaches such a server or the database, and the node gets a URL with
that port. `skip_on_processes` skips a test that asks for a fault which this cluster cannot have.
"""

import re
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NoReturn, cast

import trio

from swimring.errors import ConfigError
from swimring.storage import check_location
from swimring.testing.clusters.cluster_faults import FaultBlock, Nodes
from swimring.testing.clusters.cluster_node import ClusterNode
from swimring.testing.clusters.fault_plans import ALL_AT_ONCE
from swimring.testing.clusters.plan_runner import PlanRunner
from swimring.testing.clusters.skips import ONLY_SIMULATED, skip_on_processes
from swimring.testing.world.runtime.sim_host import Clock
from swimring.testing.world.storage.disk import DiskFault

from .real_child import ChildSetup
from .real_cluster import Observer, RealCluster, RealNode
from .relayed_machine import SKEW, RelayedNetwork
from .server_urls import ServerUrl
lazy from .relay import Relay

_OF_PROCESSES: Final = frozenset({"crash", "wipe", "freeze", "drain", "replace", "pause", "clock", ALL_AT_ONCE})
"""The kinds of faults that a server behind a proxy cannot have."""
_OUTSIDE: Final = "the server behind a proxy is no process of the cluster: only faults of the network reach it"


class _SharedClock:
    """The skew of the wall clock of one machine, in a file that its processes map into their memory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.write_bytes(SKEW.pack(0))

    @property
    def skew(self) -> float:
        return float(SKEW.unpack(self.path.read_bytes())[0])

    @skew.setter
    def skew(self, seconds: float) -> None:
        with self.path.open("r+b") as file:  # truncating a mapped file would kill its reader
            file.write(SKEW.pack(seconds))


class _ProxiedServer:
    """A server outside of the cluster. Its host has the name of its variable."""

    running = True

    def __init__(self, name: str, url: str) -> None:
        self.name = name
        self.url = ServerUrl(url, setting=name)

    def __repr__(self) -> str:
        return f"<proxy {self.name} to {self.url.address}>"

    # A test gets this object in place of a node. It is skipped if it uses what only a node has, such as `crash`.
    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or not hasattr(RelayedNode, name):
            raise AttributeError(f"a proxy has no attribute {name!r}")
        skip_on_processes(name, because=_OUTSIDE)


class RelayedNode(RealNode):
    """A node of a `RelayedCluster`."""

    _cluster: RelayedCluster

    def freeze(self) -> None:
        """Lose the machine: it falls silent, and then the process is killed. Its files stay whole."""
        process = self._end(f"{self.name} machine lost")
        self._cluster.network.freeze(self.name)
        process.kill()

    @asynccontextmanager
    async def _machine(self, setup: ChildSetup) -> AsyncIterator[tuple[ChildSetup, Mapping[str, str]]]:
        """Boot the machine, and run the caller of this life within the block."""
        cluster = self._cluster
        relay = self._cluster.relay
        relay.boot(self.name)
        settings = dict(setup.settings)
        skew_file = str(cluster.clock_file(self.name))
        if settings["storage"] is not None and isinstance(url := check_location(settings["storage"]), str):
            database = ServerUrl(url, setting="storage")
            settings["storage"] = database.at(await relay.door(self.name, None, database.address))
        variables = {
            name: server.url.at(await relay.door(self.name, name, server.url.address))
            for name, server in cluster.servers.items()
        }
        async with AsyncExitStack() as life:
            life.callback(relay.close_ports, self.name)
            nursery = await life.enter_async_context(trio.open_nursery())
            async with cluster.joining:  # callers that start at the same time would not know each other
                self._caller = Observer(f"test-{self.name}")
                network = RelayedNetwork(self.name, relay.port)
                await nursery.start(self._caller.live, cluster, setup, network, [*cluster.seeds.values()])
                cluster.seeds[self.name] = str(self._caller.node.me.address)
            settings.setdefault("join", [*cluster.seeds.values()])
            try:
                yield replace(setup, settings=settings, relay=(relay.port, skew_file)), variables
            finally:
                del cluster.seeds[self.name]
            # After a drain the caller leaves, too. Otherwise it ends without a farewell, as its node did.
            if self._drains:
                self._caller.leave()
            else:
                nursery.cancel_scope.cancel()


class RelayedCluster(PlanRunner[RealNode], RealCluster):
    """The cluster that `open_real_cluster` opens with ``faults``."""

    _node_type = RelayedNode

    def __init__(self, relay: Relay, nursery: trio.Nursery, *, name: str, **settings: Any) -> None:
        """Create a cluster without nodes."""
        super().__init__(nursery, name=name, **settings)
        # The name decides who owns a key. With a random suffix, the faults of one seed would hit other keys in each
        # run, or none. The relay keeps clusters of one name apart: it leads only to the ports of its own processes.
        self.name = name
        self.relay = relay
        self.network = relay.network
        self.disks = relay.disks
        self.database = relay.database
        self.plans = []
        self.joining = trio.Lock()
        self.seeds: dict[str, str] = {}
        """The addresses of the callers that run, by the names of their nodes."""
        self.servers: dict[str, _ProxiedServer] = {}
        self._hit: set[str] = set()
        """The hosts whose links a fault was meant to affect."""
        self._clocks: dict[str, _SharedClock] = {}

    @property
    def askers(self) -> tuple[RealNode, ...]:
        """The nodes from whose callers a load makes its calls."""
        return self.awake

    async def proxy(self, variable: str, url: str) -> ClusterNode:
        """See `Cluster.proxy`."""
        await trio.lowlevel.checkpoint()
        if self._nodes:
            raise ConfigError("proxy", variable, "call it before the first start: a process reads its variables once")
        # The variable is also the name of the server's host, so it must not be that of a node: n1, n2 and so on.
        if not re.fullmatch(r"(?!n\d+$)[A-Za-z_][A-Za-z0-9_]*", variable) or variable in self.servers:
            raise ConfigError("variable", variable, "a name such as BANK_URL, which no node or other proxy has")
        server = _ProxiedServer(variable, url)
        self.relay.boot(variable)
        self.servers[variable] = server
        return cast("ClusterNode", server)

    def isolate(self, nodes: Nodes) -> FaultBlock:
        """Cut ``nodes`` from all others, and from the servers behind proxies."""
        self._hit.update(self.servers)
        return super().isolate(nodes)

    def _ends_of_links(self, nodes: Nodes) -> list[str]:
        names = super()._ends_of_links(nodes)
        self._hit.update(names)
        return names

    def _may_use_database(self) -> bool:
        return self._needs_database

    def _proxies(self) -> Collection[str]:
        return self.servers

    def check_proxies(self) -> None:
        """Fail the test if faults were meant for a proxy that no node has used."""
        for name in self.servers:
            if name in self._hit and name not in self.relay.entered:
                raise AssertionError(
                    f"no node has connected through the proxy {name}, so its faults had no effect: "
                    f"the nodes have to take the address of the server from os.environ[{name!r}]"
                )

    def _may_lack_data(self, error: BaseException) -> bool:  # noqa: ARG002 - only its status leaves a process
        # The test sees only the exit status of a failed start, so a fault of the disk or storage may always explain it.
        return True

    def clock_file(self, name: str) -> Path:
        """Return the file with the skew of the machine ``name``."""
        return cast("_SharedClock", self._clock_of(name)).path

    def _clock_of(self, name: str) -> Clock:
        if name in self.servers:
            skip_on_processes("clock_skew", because=_OUTSIDE)
        if name not in self._clocks:
            self._clocks[name] = _SharedClock(self.place / f"{name}.skew")
            self._clocks[name].skew = self._setups[name]().skew
        return cast("Clock", self._clocks[name])  # `clock_drift`, the only other user of a clock, skips

    async def _prepare(self, setup: ChildSetup) -> None:
        """Do nothing: each life starts a caller of its own."""

    def _observers(self) -> Collection[Observer]:
        return [node._caller for node in self.running]  # noqa: SLF001

    def _programs(self) -> Mapping[str, _ProxiedServer]:
        return self.servers

    async def _start_like(self, node: RealNode) -> None:
        await self._start(1, self._setups[node.name])

    # ----------------------------------------------------------------------------------- what only simulations have

    def _lack(self, what: str) -> NoReturn:
        skip_on_processes(what)

    def _check_faults(self, kinds: Collection[str], targets: Collection[str]) -> None:
        for kind in kinds:
            if kind in ONLY_SIMULATED:
                skip_on_processes(kind)
            if kind in _OF_PROCESSES and self.servers.keys() & targets:
                skip_on_processes(kind, because=_OUTSIDE)

    def inject_disk(self, fault: DiskFault) -> FaultBlock:
        """Apply a fault of your own to the disks. One that tears or forgets writes skips the test."""
        for verdict in map(fault.judge_disk, self._nodes):
            if verdict.torn or verdict.forgets:
                skip_on_processes("torn_writes" if verdict.torn else "forgetful_disk")
        return super().inject_disk(fault)

    def clock_drift(self, *_args: object, **_kwargs: object) -> NoReturn:
        """Skip the test."""
        skip_on_processes("clock_drift")

    def torn_writes(self, *_args: object, **_kwargs: object) -> NoReturn:
        """Skip the test."""
        skip_on_processes("torn_writes")

    def forgetful_disk(self, *_args: object, **_kwargs: object) -> NoReturn:
        """Skip the test."""
        skip_on_processes("forgetful_disk")
