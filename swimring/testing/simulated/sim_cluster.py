"""Run a whole cluster in one process: real nodes on simulated machines.

async def scenario():
    async with open_sim_cluster() as cluster:
        one, two, three = await cluster.start(3, service)
        await cluster.settled()
        with cluster.partition(one, [two, three]):
            ...

run_simulation(scenario, seed=7)

`SimNode` is one machine, and each run of its process is a *life*. `SimCluster` starts the nodes, checks the invariants
at each change, and waits until the nodes agree. Its base classes have the faults of the network, and run plans of
random faults, for which they call the private methods here. `nothing_leaks`, at the end, is the default invariant.

A reduction passes what it keeps as a `Scenario`. ``history.stir()`` restarts the time for which the cluster is quiet.
"""

import contextlib
import contextvars
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final, NoReturn

import trio
from trio_util import RepeatedEvent

from swimring._internal.durations import Duration, to_seconds
from swimring._internal.hidden_errors import failing_for_mistakes, is_assertion, note_hidden
from swimring._internal.nested_errors import leaves_of
from swimring._internal.upkeep import Upkeep
from swimring.calls import Interceptor
from swimring.errors import ConfigError
from swimring.identity import DEFAULT_PORT, Address, KeyLike
from swimring.node import Node, NodeEvent, NodeSettings, open_node, wiring_of
from swimring.node.insides import connections_of, end_waits_in
from swimring.placement import RangesGained, RangesLost
from swimring.rpc.connections.connection import Connection
from swimring.rpc.pool.detours.dialler import RETRY_EVERY
from swimring.rpc.pool.detours.link_history import STEADY_FOR
from swimring.service import Middleware, ResourceReplacement, Service, running_node
from swimring.state import DEFAULT_CAPACITY
from swimring.swim import Profile, Resynced, Status
from swimring.testing.clusters.cluster_faults import SlowBlock, watched
from swimring.testing.clusters.cluster_node import (
    NAME_IN_BOTH_WORLDS,
    Beside,
    ExplainsWrongNames,
    awake_nodes,
    check_count,
    running_nodes,
)
from swimring.testing.clusters.fault_plans import FaultStep, Plan, Scenario
from swimring.testing.clusters.load import Action, Check, Load, check_mistakes, open_load
from swimring.testing.clusters.plan_runner import PlanRunner
from swimring.testing.clusters.queues import wait_for_queues
from swimring.testing.clusters.skips import skip
from swimring.testing.clusters.web_setup import (
    SIMULATED_PORT,
    bind_simulated,
    no_web_server,
    serving_web,
    take_web_settings,
)
from swimring.testing.histories.linearizability import drawn_calls
from swimring.testing.world.network.network import LAN, SimProcess, SimulatedNetwork, open_simulated_network
from swimring.testing.world.network.network_core import Life
from swimring.testing.world.network.packet_faults import Latency
from swimring.testing.world.runtime.call_log import CallLog, CallRecorder
from swimring.testing.world.runtime.determinism_guard import refusing
from swimring.testing.world.runtime.fault_points import COMMIT, FaultPoints
from swimring.testing.world.runtime.gaps import are_gaps_collected, open_gap
from swimring.testing.world.runtime.history import AttemptRecorder, History, current_history
from swimring.testing.world.runtime.killed_tasks import count_living_tasks
from swimring.testing.world.runtime.refusals import allow_as_now
from swimring.testing.world.runtime.repeated_calls import RepeatedCalls
from swimring.testing.world.runtime.sim_host import Clock, dice
from swimring.testing.world.runtime.simulation import limiting_time
from swimring.testing.world.runtime.stray_cancellations import is_cancellation, watch_nursery
from swimring.testing.world.runtime.system_tasks import run_process
from swimring.testing.world.runtime.task_gate import TaskGate
from swimring.testing.world.runtime.virtual_clock import VirtualClock, skipped_seconds
from swimring.testing.world.storage.database import SimulatedDatabase
from swimring.testing.world.storage.disk import Disks, SimulatedDisk

from .killed_node import close_recipes
from .resource_report import (
    copies_in_memory,
    leftovers,
    serves_gossip,
    sockets_of,
    suspected_leaks,
    tasks_by_host,
    tasks_of,
    work_of,
)
from .rule_forms import as_invariant, makes_invariant
from .time_skipper import skipping_time

SETTLES_WITHIN: Final = 600.0
"""Virtual seconds after which `SimCluster.settled` fails."""
STARTS_WITHIN: Final = 0.25
"""Seconds between the start of a process and its first step, when a node restarts."""

_SEEDS: Final = 3
_SETTINGS: Final = sorted(NodeSettings.__annotations__.keys() - {"name", "listen", "advertise"})
RINGS_WITHIN: Final = 10.0
"""Virtual seconds after which `SimCluster.settled` looks again which nodes offer a service."""

type Invariant = Callable[[SimCluster], Iterable[str]]
"""A synchronous function that yields a sentence for each violation it finds; nothing if the rule holds."""


class InvariantBroken(AssertionError):
    """An invariant does not hold. The text names the invariant, the virtual time and the violations."""

    def __init__(self, name: str, at: float, wrong: list[str]) -> None:
        """Report that the invariant ``name`` found the violations ``wrong`` at virtual second ``at``."""
        super().__init__(name, at, wrong)
        self.name = name
        self.at = at
        self.wrong = wrong

    def __str__(self) -> str:
        return f"{self.name} does not hold at {self.at:.3f} s: {'; '.join(self.wrong)}"


def _find_broken(invariants: Iterable[Invariant], cluster: SimCluster) -> InvariantBroken | None:
    """Return the failure of the first invariant that does not hold."""
    for invariant in invariants:
        wrong = list(invariant(cluster))
        if wrong:
            return InvariantBroken(getattr(invariant, "__name__", repr(invariant)), trio.current_time(), wrong)
    return None


# ------------------------------------------------------------------------------------------------------------ a node


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSetup:
    """Arguments with which every life of one simulated node starts.

    Attributes:
        services: the services it offers.
        profile: the timings of its membership.
        weight: its share of the ring.
        zone: a label of its location.
        skew: seconds by which its wall clock is ahead.
        drift: seconds that its boot clock gains in each second.
        gradual: whether it takes over its keys in steps, as for `open_node`.
        restart_hold: seconds for which the others keep its place in the ring.
        state_memory: bytes that the states of keys may take.
        middleware: functions around the calls of all services.
        resources: other openers for resources of the services.
        beside: an async function that runs beside the node from its join until it leaves.
        settings: further arguments of `open_node`.
        web: the ASGI program that it serves.
    """

    services: tuple[Service, ...] = ()
    profile: Profile | str = "lan"
    weight: int = 1
    zone: str = ""
    skew: float = 0.0
    drift: float = 0.0
    gradual: bool | None = None
    restart_hold: int | timedelta = 0
    state_memory: int = DEFAULT_CAPACITY
    middleware: Sequence[Middleware] = ()
    resources: Sequence[ResourceReplacement] = ()
    beside: Beside | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    web: object = None
    _web_settings: Mapping[str, Any] = field(default_factory=dict)


class SimNode(ExplainsWrongNames):
    """One simulated machine and the node on it. A node that restarts begins another life on the same machine.

    Attributes:
        name: the name of the node and of its host: n1, n2 and so on.
        setup: the arguments of each life.
        clock: the clocks of the machine; see `SimCluster.clock_skew` and `SimCluster.clock_drift`.
    """

    def __init__(self, cluster: SimCluster, name: str, setup: NodeSetup) -> None:
        """Create a node that is not running; `SimCluster.start` does this."""
        self.name = name
        self.setup = setup
        self.clock = Clock(skew=setup.skew, drift=setup.drift)
        self._cluster = cluster
        # If the test creates this node inside an `allow` block, each later life may do real I/O too.
        self._allow = allow_as_now()
        self._node: Node | None = None
        self._killed = False
        self.killed_at: float | None = None
        """The virtual time at which the last life was killed; None from the next start on."""
        self.left_behind: list[str] = []
        """Tasks and sockets that outlived the last drain, a sentence each; see `swimring.testing.nothing_leaks`."""
        self._life: Life | None = None
        self._paused = False
        self._drain_requested = trio.Event()
        self._ended = trio.Event()
        self._errors: list[BaseException] = []
        """The errors of ``beside`` and of the web server in this life. The node raises them once it has left."""

    def __repr__(self) -> str:
        return f"<SimNode {self.name}, {'paused' if self.paused else 'running' if self.running else 'down'}>"

    @property
    def running(self) -> bool:
        """Whether the process runs and has joined."""
        return self._node is not None and not self._killed

    @property
    def paused(self) -> bool:
        """Whether the process runs, but is stopped."""
        return self._paused and self.running

    @property
    def node(self) -> Node:
        """The `Node` of the current life.

        Raises:
            ConfigError: the node is not running.
        """
        if self._node is None or self._killed:
            raise _not_running(self.name)
        return self._node

    @property
    def web_address(self) -> str:
        """``HOST:PORT`` of the server of ``web=``, such as ``n1:8000``. It stays the same when the node restarts.

        Raises:
            ConfigError: the node was started without ``web``.
        """
        if self.setup.web is None:
            raise no_web_server(self.name)
        return f"{self.name}:{SIMULATED_PORT}"

    @property
    def disk(self) -> SimulatedDisk:
        """The disk of the machine, which survives restarts. Handlers use it as ``node.store``."""
        return self._cluster.disks.of(self.name)

    def crash(self) -> None:
        """Kill the process, as SIGKILL does: it sends no farewell, peers get resets and new connections are refused.

        No ``finally`` block of its handlers runs. The machine runs on and keeps all writes to its disk, synced or not.
        """
        self._check_running()
        self._cluster.network.crash(self.name)

    def freeze(self) -> None:
        """Lose the machine: peers receive nothing, not even resets, and unsynced writes are lost."""
        self._check_running()
        self._cluster.network.freeze(self.name)

    def pause(self) -> None:
        """Stop the process, as SIGSTOP or a long garbage collection does. Does nothing if it is stopped already.

        The kernel goes on: it accepts connections and fills buffers. Timers that are due fire after `resume`.

        Raises:
            ConfigError: the node is not running.
        """
        self._check_running()
        if not self._paused:
            self._paused = True
            self._cluster.gate.stop(self.name)
            self._cluster.history._note_pause(self.name)  # noqa: SLF001 - no part of the public class

    def resume(self) -> None:
        """Continue a stopped process. Does nothing if it is not stopped."""
        if self._paused:
            self._paused = False
            self._cluster.gate.resume(self.name)
            self._cluster.history._note_resume(self.name)  # noqa: SLF001 - no part of the public class

    def slow(self, seconds: Duration) -> SlowBlock:
        """Delay each step of each task of this node by ``seconds`` within the block.

        Raises:
            ConfigError: the node is slow already.
        """
        return SlowBlock(watched(self._slowed(seconds)))

    @contextlib.contextmanager
    def _slowed(self, seconds: Duration) -> Iterator[None]:
        seconds = to_seconds(seconds, "seconds")
        delay = self._cluster.gate.delay(self.name, seconds)
        with self._cluster.history.during(f"{self.name} is {seconds:g} s slow", "slow"), delay:
            yield

    async def drain(self) -> None:
        """Shut the node down in good order, as SIGTERM does; return when the process has ended, also by a crash.

        Raises:
            ConfigError: the node is not running.
        """
        self._check_running()
        self._cluster.history.note_fault(f"drain {self.name}", "drain")
        life = self._cluster.network.at(self.name).life
        self._drain_requested.set()
        await self._ended.wait()
        if life.alive:  # else a kill, or another call of this method, has ended it
            self._cluster.network.crash(self.name)  # all sockets are closed; this makes the next start a new life

    async def restart(self, *, data: bool = True) -> Node:
        """Start a node that is down under its old name; return when it has joined.

        Args:
            data: whether it keeps its disk; otherwise it starts with an empty one.

        Raises:
            ConfigError: the node is running.
        """
        if self.running:
            raise ConfigError("node", self.name, "this node is running: crash it first, or let it leave")
        await self._ended.wait()
        await trio.sleep(STARTS_WITHIN)
        self._cluster.history.note_fault(
            f"restart {self.name}{'' if data else ' without its data'}", "" if data else "wipe"
        )
        if not data:
            self.disk.wipe()
        await self._cluster.launch(self)
        return self.node

    def _check_running(self) -> None:
        if not self.running:
            raise _not_running(self.name)

    def abort(self, *, silently: bool) -> None:
        """Kill all tasks; the network calls this when the life of the host ends."""
        node = self._node
        self._node = None
        self._killed = True
        self.killed_at = trio.current_time()
        self._paused = False
        self._report_errors()
        # The tasks of swimring's own recipes are cancelled instead of killed, and run to their end.
        self._cluster.gate.kill(self.name, spared=() if node is None else close_recipes(node))
        if node is not None:
            end_waits_in(node)
        self._ended.set()
        self._cluster.history.end(self.name, "life", "pause")
        self._cluster.history.note_end(self.name, silently=silently)

    def _report_errors(self) -> None:
        """Report the errors that a node was about to raise when it was killed."""
        for error in self._errors:
            for leaf in leaves_of(error):
                if is_assertion(leaf):
                    self._cluster._failed_assertions.append(leaf)  # noqa: SLF001 - of this module
                if not is_cancellation(leaf):  # a test that is cancelled or skipped raises no assertion either
                    note_hidden("a node was killed while it left because of an error", leaf)
        self._errors = []

    async def live(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run one life from start to end."""
        self._drain_requested = trio.Event()
        self._ended = trio.Event()
        self._killed = False
        self.killed_at = None
        self.left_behind = []
        life = self._cluster.network.at(self.name).life
        life.process = self
        try:
            await run_process(self.name, lambda: self._run_node(task_status))
        except* Exception:  # released tests expect the errors of a node in a group, also those of its start
            raise
        finally:
            if life.alive:  # a life that was killed unwinds after the test, and must not touch a later one
                self._node = life.process = None
                self._errors = []  # their tracebacks would keep the node in memory
                if self._drain_requested.is_set():  # otherwise the node failed, which fails the test
                    self.left_behind = left_behind(self.name, life)
                    self._cluster._has_leftovers |= bool(self.left_behind)  # noqa: SLF001 - of this module
                self._ended.set()
                self._cluster.history.end(self.name, "life")
                self._cluster.history.stir()

    async def _run_node(self, task_status: trio.TaskStatus[None]) -> None:
        setup = self.setup
        cluster = self._cluster
        network = cluster.network.at(self.name)
        host = cluster.network.host(self.name)
        host.clock = self.clock
        host._interceptor = self._new_interceptor()  # noqa: SLF001 - no program needs it
        is_first = self._life is None
        self._life = network.life
        network.private = True  # no warning that strangers can reach a node without a secret
        network._has_no_other_node = not running_nodes(cluster)  # noqa: SLF001 - no warning that the first node runs alone
        settings: dict[str, Any] = {
            "cluster": cluster.name,
            "name": self.name,
            "listen": f"0.0.0.0:{DEFAULT_PORT}",
            "advertise": f"{self.name}:{DEFAULT_PORT}",
            "join": cluster.seeds_for(self),
            "profile": setup.profile,
            "weight": setup.weight,
            "zone": setup.zone,
            "gradual": setup.gradual,
            "restart_hold": setup.restart_hold,
            "state_memory": setup.state_memory,
            "middleware": setup.middleware,
            "resources": setup.resources,
            "insecure": True,
            "secret": cluster.secret,
            "seal": cluster.seal,
            "state": cluster.disks.store(network.life),
            "storage": cluster.database.connect(self.name),
            "expect": 1 if is_first else None,  # no member can wait for a node that has never run
            **setup.settings,
        }
        recorder = CallRecorder(self.name, cluster.call_log.note, cluster.call_log.note_timeout)
        settings["instruments"] = [*settings.get("instruments", ()), recorder, cluster._repeated_calls]  # noqa: SLF001
        if cluster.watched:
            settings["instruments"].append(AttemptRecorder(cluster.history, self.name))
        async with (
            open_node(*setup.services, network=network, host=host, **settings) as node,
            node.events() as events,
            trio.open_nursery() as nursery,
        ):

            async def record_events() -> None:
                services = node.me.metadata.services
                async for event in events:
                    cluster.history.note(self.name, _describe(event))
                    if node.me.metadata.services != services:  # the other nodes learn it in a moment
                        services = node.me.metadata.services
                        cluster.history.stir()
                    cluster.changed()

            self._errors = watch_nursery(nursery)
            nursery.start_soon(record_events)
            if setup.beside is not None:
                running_node.set(node)  # the lifespan of a web program uses this node
                nursery.start_soon(setup.beside, node)
            if setup.web is not None:
                wiring_of(node).stop_at_crash(self._drain_requested.set)
            async with serving_web(setup.web, setup._web_settings, node, bind_simulated):  # noqa: SLF001
                self._has_joined(node)
                task_status.started()
                cluster.history.stir()
                await self._drain_requested.wait()
            nursery.cancel_scope.cancel()

    def _new_interceptor(self) -> Interceptor | None:
        """Return the interceptor for a life that begins."""
        return None

    def _has_joined(self, node: Node) -> None:
        self._node = node
        self._cluster.history.begin("life", self.name, f"{self.name} runs")

    def _copies_in_memory(self) -> dict[str, int]:
        return copies_in_memory(self.setup.services, self._node)


def _describe(event: NodeEvent) -> str:
    if isinstance(event, RangesLost | RangesGained):
        return f"{'lost' if isinstance(event, RangesLost) else 'gained'} {event.share:.0%} of {event.service}"
    if isinstance(event, Resynced):
        return "resynced"
    what = type(event).__name__.removeprefix("Member").lower()
    return f"{event.member.name} {what}"


def _not_running(name: str) -> ConfigError:
    return ConfigError("node", name, "this node is not running")


# --------------------------------------------------------------------------------------------------------- the cluster


class SimCluster(PlanRunner[SimNode], ExplainsWrongNames):
    """The nodes n1, n2, ... of one cluster on one simulated network; opened by `open_sim_cluster`.

    Each machine has a disk, whose operations usually take 0.5 to 3 ms. A test reads it with
    ``node.disk.content(name)``. A killed process keeps all that it wrote, though an operation in flight may be missing.
    A lost machine keeps what was synced, and a part of later appends; a file that was never synced may be missing. For
    a disk fault of your own, pass ``cluster.inject_disk`` an object with a method ``judge_disk(host)``.

    Attributes:
        network: the simulated network that connects them.
        history: the faults so far, and the last events of each node.
        disks: the disks of the machines, which survive restarts.
        database: the storage of durable keys, which all nodes share.
        gate: holds back the tasks of nodes that are paused or slow.
        name: the name of the cluster.
        secret: the keys with which later lives start. Running nodes change theirs by calls to ``ns: swimring``.
        seal: the same for the argument ``seal`` of `open_node`.
    """

    _node_type = SimNode

    def __init__(
        self,
        network: SimulatedNetwork,
        gate: TaskGate,
        nursery: trio.Nursery,
        *,
        name: str,
        secret: bytes | Sequence[bytes] | None = None,
        seal: str = "require",
    ) -> None:
        """Create a cluster without nodes; `open_sim_cluster` does this."""
        self.network = network
        self.disks = Disks(network.seed, network.trace)
        self.database = SimulatedDatabase(network.seed)
        self.history = History()
        self.history.on_fault = self.changed
        self.call_log = CallLog()
        self._repeated_calls = RepeatedCalls()
        self.database._on_commit = self._repeated_calls.committed  # noqa: SLF001 - only for the summary of a sweep
        self.gate = network.processes.gate = gate
        network.processes.history = self.history
        self.name = name
        self.secret = secret
        self.seal = seal
        self._nursery = nursery
        self._nodes: dict[str, SimNode] = {}
        self._has_leftovers = False  # of any drained node; it spares each event a look at all nodes
        self._failed_assertions: list[BaseException] = []
        self.plans: list[Plan] = []
        """The plans of `random_faults` so far."""
        self.loads: list[Load[Any]] = []
        """The loads so far."""
        self.recorded_calls = drawn_calls()
        """The last calls of `record_operations` that have ended, for the picture."""
        self.starts: list[int] = []
        """The number of nodes of each call of `start` so far."""
        self.scenario: Scenario | None = None
        """Plans, calls and numbers of nodes in place of those of the test; a reduction sets them."""
        self.watched = False
        """Whether nodes that start record the attempts of their calls, for a picture."""
        self._points = FaultPoints(gate, self._is_up)
        self._change = RepeatedEvent()
        self._invariants: list[Invariant] = []
        self._awaiting_last_look: list[Invariant] = []
        self._broken: InvariantBroken | None = None
        self._ticker = trio.CancelScope()

    def __repr__(self) -> str:
        return f"<SimCluster {self.name}: {len(running_nodes(self))} of {len(self._nodes)} nodes run>"

    @property
    def seed(self) -> int:
        """The seed of the network and of the loads."""
        return self.network.seed

    @property
    def askers(self) -> tuple[SimNode, ...]:
        """The nodes from which a load makes its calls."""
        return awake_nodes(self)

    @property
    def quiet_for(self) -> float:
        """Virtual seconds since the last fault, start or end of a node; 0 during a fault or while a node is paused."""
        return self.history.quiet_for if awake_nodes(self) == running_nodes(self) else 0.0

    async def start(
        self,
        count: int,
        *services: Service,
        web: object = None,
        beside: Beside | None = None,
        profile: Profile | str = "lan",
        weight: int = 1,
        zone: str = "",
        skew: Duration = 0.0,
        drift: float = 0.0,
        gradual: bool | None = None,
        restart_hold: int | timedelta = 0,
        state_memory: int = DEFAULT_CAPACITY,
        middleware: Sequence[Middleware] = (),
        resources: Sequence[ResourceReplacement] = (),
        **settings: Any,
    ) -> list[SimNode]:
        """Start ``count`` more nodes one after the other; return when the last has joined.

        ``beside(node)`` runs beside each of them, in every life, from the join until the node leaves. ``resources``
        replaces what the services open, such as a database: ``[stock.opened_by(open_fake_stock)]``. Further
        ``settings`` go to `open_node`, such as ``hand_over_within=60``. With ``expect`` the nodes start together.

        Each node serves the ASGI program ``web`` at its `SimNode.web_address`, with the server of ``swimring run
        --http``. The settings of that server are ``http_host``, ``http_trusted_proxy``, ``http_idle``,
        ``websocket_max_size``, ``websocket_timeout`` and ``websocket_compression``.

        Raises:
            ConfigError: a setting is wrong, or is the name or the address of a node, which the cluster chooses.
        """
        check_count(count)
        skew = to_seconds(skew, "skew")
        web_settings = take_web_settings(web, settings)
        for name, value in settings.items():
            if name not in _SETTINGS:
                raise ConfigError(name, value, f"simulated nodes are n1, n2 and so on, and take {', '.join(_SETTINGS)}")
        setup = NodeSetup(
            services=services, profile=profile, weight=weight, zone=zone, skew=skew, drift=drift, beside=beside,
            gradual=gradual, restart_hold=restart_hold, state_memory=state_memory,
            middleware=middleware, resources=resources, settings=settings, web=web, _web_settings=web_settings,
        )  # fmt: skip
        if self.scenario is not None and len(self.starts) < len(self.scenario.nodes):
            count = self.scenario.nodes[len(self.starts)]
        self.starts.append(count)
        started: list[SimNode] = []
        if (settings.get("expect") or 1) > 1:  # each waits for the others
            started = [self._add_node(setup) for _ in range(count)]
            async with trio.open_nursery() as nursery:
                for node in started:
                    nursery.start_soon(self.launch, node)
        while len(started) < count:
            started.append(self._add_node(setup))
            await self.launch(started[-1])
        return started

    def _add_node(self, setup: NodeSetup) -> SimNode:
        """Add a machine with the next name; `launch` starts its node."""
        name = f"n{len(self._nodes) + 1}"
        self._nodes[name] = self._node_type(self, name, setup)
        return self._nodes[name]

    async def run(self, host: str, function: Callable[..., Awaitable[Any]], *args: Any) -> SimProcess:
        """Start any async function as a process on a host of its own; see `SimulatedNetwork.run`.

        Raises:
            ConfigError: a process runs on that host already, or the name is one for nodes.
        """
        if host.startswith("n") and host[1:].isdigit():
            raise ConfigError("host", host, "n1, n2 and so on are the hosts of nodes: choose another name")
        return await self.network.run(host, function, *args)

    async def launch(self, node: SimNode) -> None:
        """Start one life of ``node``."""
        with node._allow():  # noqa: SLF001 - of this module
            await self._nursery.start(node.live, name=f"simulated {node.name}")

    async def proxy(self, variable: str, url: str) -> NoReturn:  # noqa: ARG002 - as `Cluster.proxy`
        """Skip the test: only processes reach a real server. See `Cluster.proxy`."""
        skip(
            "proxy leads to a real server, which a simulation cannot reach: "
            "use --swimring-real-faults, or start the server with cluster.run"
        )

    def _programs(self) -> Mapping[str, SimProcess]:
        return self.network.processes.by_host

    async def _start_like(self, node: SimNode) -> None:
        with node._allow():  # noqa: SLF001 - of this module
            await self.launch(self._add_node(node.setup))

    def _clock_of(self, name: str) -> Clock:
        return (self._nodes.get(name) or self.network.processes.by_host[name]).clock

    def seeds_for(self, node: SimNode) -> tuple[Address, ...]:
        """Return the addresses through which ``node`` joins, without its own.

        These are n1 to n3, whether they exist or not. If none of them can answer, up to three other nodes follow.
        """
        names = [f"n{number}" for number in range(1, _SEEDS + 1)]
        staying = [peer.name for peer in awake_nodes(self) if not peer._drain_requested.is_set()]  # noqa: SLF001 - of this module
        if set(names).isdisjoint(staying):
            names += staying[:_SEEDS]
        return tuple(Address(name, DEFAULT_PORT) for name in names if name != node.name)

    def _kill_all(self) -> None:
        self.network.processes.kill_all()
        for node in running_nodes(self):
            node.crash()

    # ---------------------------------------------------------------------------------------------- aimed faults

    def _is_up(self, host: str) -> bool:
        """Return whether a node or a program has started on ``host``, and is not paused."""
        process = self._nodes.get(host) or self._programs().get(host)
        return (
            process is not None
            and process.running
            and not process.paused
            and host not in self.network.processes.starting
        )

    def _watching_points(self) -> contextlib.AbstractContextManager[None]:
        self.call_log.on_answer = self._points.answered
        self.database._on_save = self._points.committed  # noqa: SLF001 - the database is public, and points are not
        self.database._before_save = self._points.saving  # noqa: SLF001 - the same
        return self._points.watched()

    def _may_skip_early(self) -> bool:
        """Return whether idle time may be skipped even in the first virtual hour, or within a minute of a start."""
        return False

    def _can_aim(self) -> bool:
        # A step of a fault plan can "aim": wait until its node is at an await, a commit or an answer. Keys in memory
        # can lose data to a fault at just such a moment, so aiming would make tests of correct programs fail.
        return not any(node._copies_in_memory() for node in self.nodes)  # noqa: SLF001

    def _point_of_aim(self, step: FaultStep) -> str:
        """Return the point that the aim of ``step`` picks; nothing if its nodes have passed none."""
        known = {point for host in step.nodes for point in self._points.by_host.get(host, ())}
        # Each point has the same chance, however rare it is, and keeps its rank when a reduction removes others.
        return min(known, key=lambda point: dice(step.aim, point).random(), default="")

    def _aims_at_await(self, step: FaultStep) -> bool:
        return bool(step.aim) and self._point_of_aim(step) in self._points.lines

    async def _wait_for_aim(self, step: FaultStep) -> None:
        chosen = self._point_of_aim(step)
        if chosen:
            host = await self._points.wait(lambda host, point: point == chosen and host in step.nodes)
            self.history.note_fault(f"{host} is {self._points.describe(chosen)}")

    def _may_use_database(self) -> bool:
        if self._has_durable_keys() or self._programs():  # a process may open a node of its own
            return True
        added = [
            sim_node.node.service(name)
            for sim_node in running_nodes(self)
            for name in sim_node.node.me.metadata.services
        ]
        return any(keys.options.durable for service in added if service is not None for keys in service.owned)

    def _has_durable_keys(self) -> bool:
        services = [service for node in self.nodes for service in node.setup.services]
        return any(keys.options.durable for service in services for keys in service.owned)

    async def _wait_for_unanswered_commit(self, among: Collection[str]) -> str:
        def is_wanted(host: str, point: str) -> bool:
            if not point.startswith(COMMIT) or host not in among or host not in self._nodes:
                return False
            # A caller on the same node would die with it, and repeat nothing.
            calls = self._nodes[host].node.running_calls()
            return any(call.peer != host and point == COMMIT + call.ns for call in calls)

        host = await self._points.wait(is_wanted)
        self.history.note_fault(f"{host} is between a commit and its answer")
        return host

    # ------------------------------------------------------------------------------------------------ agreement

    def owners_of(self, key: KeyLike, service: Service | str | None = None) -> dict[str, str]:
        """Return the name of the owner of ``key`` in the ring of each `awake` node, by the name of that node."""
        return {node.name: node.node.lookup(key, service=service).name for node in awake_nodes(self)}

    async def settled(self, *, sent_calls: bool = False, consumers: bool = False) -> float:
        """Wait until all `awake` nodes see exactly each other alive and have the same rings.

        Args:
            sent_calls: whether to wait also until each call of ``own.send`` has arrived, with those that it sends.
            consumers: whether to wait also until each record is consumed. A consumer that is paused is passed over.

        Returns:
            The virtual time it took, in seconds.

        Raises:
            AssertionError: it took more than 600 virtual seconds. The text lists the views, or what waits and why.
        """
        began = trio.current_time()
        with trio.move_on_after(SETTLES_WITHIN) as wait:
            while not self._members_agree() or not await self._rings_agree():
                await self._change.wait()
        if wait.cancelled_caught:
            raise AssertionError(f"not settled within {SETTLES_WITHIN:.0f} s: {'; '.join(self._views())}")
        if sent_calls or consumers:
            await wait_for_queues(
                lambda: awake_nodes(self),
                sent_calls=sent_calls,
                consumers=consumers,
                within=SETTLES_WITHIN,
                has_transfers=self._has_transfers,
            )
        return trio.current_time() - began

    def _has_transfers(self) -> bool:
        return any(node.node.ownership_statistics().keys_left for node in awake_nodes(self))

    def changed(self) -> None:
        """Check the invariants, and wake tasks that wait for the cluster to change."""
        self._change.set()
        if self._broken is None:
            self._broken = _find_broken(self._invariants, self)
            if self._broken is not None:
                # The empty context makes this a task of no host. A task of a node could be paused with that node.
                contextvars.Context().run(self._nursery.start_soon, _raise, self._broken)
                self.history.note_fault(f"the rule {self._broken.name} is broken")

    # ------------------------------------------------------------------------------------------- load and rules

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
        """Make calls at random moments from random nodes while the block runs; the block ends when all have ended.

        ``action(node, number)`` makes one call; the value that it returns is acknowledged. After the block the cluster
        settles, and ``check(node, number, value)`` is called for each acknowledged value: where it returns false, the
        value is lost.

        Args:
            action: makes one call.
            rate: calls per virtual second, on average.
            check: returns whether an acknowledged value is still there.
            patience: virtual seconds after which a call is cancelled.
            only: the numbers of the calls to make; the moments of the others pass without a call.
            give_up: the share of callers that give up for good, as a closed browser tab does. Their action is cancelled
                without a deadline that a handler could see, and ends as `Outcome.ABANDONED`.
            give_up_within: virtual seconds within which they do so, at a random moment. Half of them give up in the
                first quarter of that time. An action that has ended by then counts as usual.

        Raises:
            ConfigError: the rate or a time is not above 0, or ``give_up`` is not between 0 and 1.
        """
        patience = to_seconds(patience, "patience")
        if self.scenario is not None and len(self.loads) < len(self.scenario.calls):
            only = self.scenario.calls[len(self.loads)]
        return open_load(
            self, action, rate=rate, check=check, patience=patience, ended=self.changed, opened=self.loads.append,
            only=None if only is None else frozenset(only),
            give_up=give_up, give_up_within=to_seconds(give_up_within, "give_up_within"),
        )  # fmt: skip

    def check(self, *invariants: Invariant | Callable[[], Invariant]) -> None:
        """Check ``invariants`` at every event; the first that does not hold fails the test.

        The rules run whenever a node starts, ends or changes its view, when a fault begins or ends, when a call of a
        load ends, after skipped time, and once a virtual second.
        """
        added = [as_invariant(invariant) for invariant in invariants]
        if added and not self._invariants:
            if self._ticker.cancel_called:
                self._ticker = trio.CancelScope()
            contextvars.Context().run(self._nursery.start_soon, self._check_every_second, self._ticker)
        self._invariants += added
        self._awaiting_last_look += added
        self.changed()

    def stop_checks(self) -> None:
        """Stop checking invariants at events."""
        self._take_last_look()
        self._invariants.clear()
        self._ticker.cancel()

    def _take_last_look(self) -> None:
        """Open a gap if a rule has broken since the last event. A call is no event, so a short test can end first."""
        rules = self._awaiting_last_look
        self._awaiting_last_look = []
        if self._broken is not None or not are_gaps_collected():
            return
        try:
            self.check_once(rules)
        except BaseException as error:
            if not (isinstance(error, Exception) or is_assertion(error)):
                raise
            advice = "end the test with `await trio.sleep(1)`, or call `cluster.stop_checks()` before the rule breaks"
            open_gap(f"a rule broke after its last check: {type(error).__name__}: {error!s:.300}. To decide, {advice}")

    def check_once(self, rules: Iterable[Invariant | Callable[[], Invariant]]) -> None:
        """Check ``rules`` now.

        Raises:
            InvariantBroken: one of them does not hold.
        """
        broken = _find_broken(map(as_invariant, rules), self)
        if broken is not None:
            raise broken

    async def nothing_left(self, *, after: Duration = 2.0) -> None:
        """Wait until the cluster is settled, then ``after`` virtual seconds, and check that no node has work left.

        Raises:
            AssertionError: calls, streams, tasks, connections or credit are left; or the cluster did not settle.
        """
        after = to_seconds(after, "after")
        await self.settled()
        await self._wait_for_direct_links()
        await trio.sleep(after)
        await self.settled()
        with trio.move_on_after(1):  # a periodic push-pull is no leak, unless its socket stays
            while any(serves_gossip(node.node) for node in running_nodes(self)):  # noqa: ASYNC110 - no event
                await trio.sleep(0.01)
        left = [f"{node.name}: {what}" for node in running_nodes(self) for what in leftovers(node.node)]
        assert not left, "\n".join(["something is left:", *left])

    async def _wait_for_direct_links(self) -> None:
        """Wait for the end of tunnels, which outlast their fault. Even a loss of packets can cause one."""
        with trio.move_on_after(max(STEADY_FOR) + RETRY_EVERY):
            while any(connections_of(node.node)[0].relays() for node in running_nodes(self)):  # noqa: ASYNC110 - no event
                await trio.sleep(1)

    def disagreements(self) -> list[str]:
        """Return nothing if all nodes have the right members and rings; else a line for each node with its view."""
        rings = self._expected_rings()
        agree = self._members_agree() and all(
            set(node.node.ring(service).nodes) == names
            for service, names in rings.items()
            for node in awake_nodes(self)
        )
        return [] if agree else list(self._views())

    async def _check_every_second(self, ticker: trio.CancelScope) -> None:
        if isinstance(clock := trio.lowlevel.current_clock(), VirtualClock):
            clock.own_tasks.add(trio.lowlevel.current_task())
        with ticker:
            while True:
                with Upkeep(catches_up=True):  # a rule about age can break in skipped time
                    await trio.sleep(1)
                self.changed()

    def _members_agree(self) -> bool:
        names = {node.name for node in awake_nodes(self)}
        return all(self._alive_for(node) == names for node in awake_nodes(self))

    async def _rings_agree(self) -> bool:
        """Wait until every ring has the right number of nodes; return False if the membership changed meanwhile."""
        while self._members_agree():
            expected = self._expected_rings()
            awake = awake_nodes(self)
            with trio.move_on_after(RINGS_WITHIN) as patience:  # a node may withdraw or offer a service meanwhile
                for service, names in expected.items():
                    for node in awake_nodes(self):
                        has_waited = len(node.node.ring(service)) != len(names)
                        await node.node.wait_ring(service, nodes=len(names))
                        # Comparing the members after each node would take the cube of their number.
                        if (has_waited or awake_nodes(self) != awake) and not self._members_agree():
                            return False
            if not patience.cancelled_caught and self._expected_rings() == expected:
                return self._members_agree()
        return False

    def _expected_rings(self) -> dict[str, set[str]]:
        """Return the nodes on the ring of each service. One that has withdrawn the service is not among them."""
        rings: dict[str, set[str]] = {}
        for node in awake_nodes(self):
            for service in node.setup.services:
                if node.setup.weight and service.name in wiring_of(node.node).offered_services:
                    rings.setdefault(service.name, set()).add(node.name)
        return rings

    def _views(self) -> Iterator[str]:
        for node in awake_nodes(self):
            rings = (f"{service} on {', '.join(node.node.ring(service).nodes)}" for service in self._expected_rings())
            yield " and ".join([f"{node.name} sees {', '.join(sorted(self._alive_for(node)))}", *rings])

    def _alive_for(self, node: SimNode) -> set[str]:
        return {member.name for member in node.node.members if member.status is Status.ALIVE}


create_cluster: Final = contextvars.ContextVar["Callable[..., SimCluster]"]("swimring_cluster", default=SimCluster)
"""The class whose instance `open_sim_cluster` opens. An exploration sets its own."""


async def _raise(broken: InvariantBroken) -> None:
    raise broken


@asynccontextmanager
async def open_sim_cluster(
    *,
    name: str = NAME_IN_BOTH_WORLDS,
    seed: int | None = None,
    latency: Latency = LAN,
    secret: bytes | Sequence[bytes] | None = None,
    seal: str = "require",
    rules: Iterable[Invariant | Callable[[], Invariant]] | None = None,
    strict: bool = False,
    time_limit: Duration | None = None,
    skip_time: bool = True,
) -> AsyncIterator[SimCluster]:
    """Open a cluster without nodes on its own network; the end of the block kills the nodes that still run.

    A quiet cluster skips to 0.25 s before its next work. Health checks run on time, and open streams and running calls
    stay. Instruments and middleware see fewer probes and renewals. Nothing is skipped:

    - during a fault, or for 60 s after a fault or the start of a node. A node that stays down after a crash is no
      fault;
    - while nodes disagree, a real thread may wake a task, or two clusters are open;
    - in the first virtual hour, if the test has a sleep or a deadline that ends within that hour. If the test waits for
      something other than a sleep, any work within that hour prevents skips, too. So short tests see every round.

    Args:
        name: the name of the cluster.
        seed: the seed of the network; None for the seed of the running simulation.
        latency: the latency of every packet, unless a fault changes it.
        secret: the key of a sealed cluster, or several.
        seal: which packets nodes seal and accept, as for `open_node`.
        rules: invariants that hold from the start, as for `SimCluster.check`, and after all nodes have ended; None for
            `nothing_leaks`.
        strict: whether clocks, random numbers and Trio's sockets are refused instead of simulated.
        time_limit: virtual seconds after which the simulation fails with `Deadlock`; see `run_simulation`.
        skip_time: whether the clock skips the idle rounds of the nodes during a long wait.
    """
    if rules is None:
        rules = [nothing_leaks]
    chosen = tuple(map(as_invariant, rules))
    async with open_simulated_network(seed=seed, latency=latency) as network:
        gate = TaskGate(network.core.deliveries)
        with gate.installed(), refusing(strict=strict), limiting_time(time_limit), failing_for_mistakes():
            async with trio.open_nursery() as nursery:
                cluster = create_cluster.get()(network, gate, nursery, name=name, secret=secret, seal=seal)
                current_history.set(cluster.history)
                if chosen:
                    cluster.check(*chosen)
                try:
                    with skipping_time(cluster, is_wanted=skip_time):
                        yield cluster
                except BaseException:
                    open_calls = {running.name: running.node.running_calls() for running in running_nodes(cluster)}
                    cluster.call_log.note_failure(open_calls)
                    raise
                finally:  # also if the test failed: a paused node would never end by itself
                    cluster.stop_checks()
                    cluster.history.test_has_ended = cluster.call_log.is_closed = True
                    cluster._kill_all()  # noqa: SLF001
            if assertions := cluster._failed_assertions:  # noqa: SLF001 - of this module
                raise BaseExceptionGroup("assertions have failed beside nodes that were then killed", assertions)
            cluster.check_once(chosen)
            check_mistakes(cluster.loads)


# ---------------------------------------------------------------------------------------------------------------- leaks

_CHECK_INTERVAL: Final = 1.0
_TASKS_PER_WORK: Final = 10
_SHOWN: Final = 5


@makes_invariant
def nothing_leaks(*, grace: Duration = 5.0, tasks: int = 1000) -> Invariant:
    """Return the invariant that no task, listener, connection or stream outlives its node or call.

    Every simulated cluster has this rule from the start, unless `open_sim_cluster(rules=...)` replaces it. It means:

    - **A node that was drained has left nothing.** No task that one of its tasks started runs anywhere, and it has
      closed its sockets, its listener and its ends of connections. A killed process can leave nothing.
    - **A call that has ended is gone on both ends.** Both ends of a connection have the same calls and streams, and a
      task waits for or serves each of them. Differences disappear within the grace. They are looked for once a virtual
      second, while both ends run, nothing is in transit between them and the cluster is quiet (`SimCluster.quiet_for`).
    - **Tasks have a bound.** A node has at most ten tasks for each connection, call and open key, and ``tasks`` more.

    Args:
        grace: virtual seconds within which leftovers may still disappear.
        tasks: how many tasks a node may have beside ten for each of its connections, calls and open keys.
    """
    grace = to_seconds(grace, "grace")
    check = _LeakCheck(grace, tasks)

    def nothing_leaks(cluster: SimCluster) -> Iterator[str]:
        for node in cluster.nodes if cluster._has_leftovers else ():  # noqa: SLF001 - of this module
            yield from node.left_behind
        yield from check.violations(cluster)

    return nothing_leaks


def left_behind(host: str, life: Life) -> list[str]:
    """List the tasks and sockets of ``host`` that outlive its drain; the current task is the last of the node."""
    left = [f"{host} has ended, and its task {task} has not" for task in tasks_of(host)]
    left += [f"{host} has left, and has not closed {socket}" for socket in sockets_of(life)]
    return _shorten(left)


class _LeakCheck:
    """The state that one `nothing_leaks` rule keeps between its checks."""

    def __init__(self, grace: float, tasks: int) -> None:
        self._grace = grace
        self._tasks = tasks
        self._since: dict[tuple[Connection, int, str], tuple[float, float]] = {}
        """When each leftover was first seen, and how many seconds were skipped until then."""
        self._next = 0.0
        self._count_tasks_above = tasks
        """The total of tasks up to which no node can be over its bound, so that most events need no count by node."""

    def violations(self, cluster: SimCluster) -> Iterator[str]:
        now = trio.current_time()
        due = False
        if now >= self._next:
            self._next = now + _CHECK_INTERVAL
            due = True
            yield from _shorten(list(self._lasting_leaks(cluster, now)))
        if due or count_living_tasks() > self._count_tasks_above:
            yield from self._too_many_tasks(cluster)

    def _lasting_leaks(self, cluster: SimCluster, now: float) -> Iterator[str]:
        before, self._since, skipped = self._since, {}, skipped_seconds()
        for leak in suspected_leaks([node.node for node in awake_nodes(cluster)]):
            identity = leak.connection, leak.number, leak.text
            since, skipped_then = self._since[identity] = before.get(identity, (now, skipped))
            # Skipped seconds do not count: the background task that would clean up has not run in them.
            if min(now - since - (skipped - skipped_then), cluster.quiet_for) >= self._grace + leak.normal_for:
                yield f"{leak.text} since {since:.3f} s: {leak.connection!r}"

    def _too_many_tasks(self, cluster: SimCluster) -> Iterator[str]:
        """Check the bound of each node, and compute the total below which none can exceed its bound."""
        self._count_tasks_above = max(self._tasks, count_living_tasks())
        if count_living_tasks() <= self._tasks:
            return
        margins = [self._tasks]
        counts = tasks_by_host()
        for node in running_nodes(cluster):
            count = counts.get(node.name, Counter())
            total = count.total()
            margin = self._tasks + _TASKS_PER_WORK * work_of(node.node) - total
            margins.append(margin)
            if margin < 0:
                most = max(sorted(count), key=count.__getitem__)
                yield f"{node.name} has {total} tasks, {count[most]} of them {most}"
        self._count_tasks_above += min(margins)


def _shorten(left: list[str]) -> list[str]:
    return left if len(left) <= _SHOWN else [*left[:_SHOWN], f"and {len(left) - _SHOWN} more of that kind"]
