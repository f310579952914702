"""Run a cluster of real processes on the loopback of this machine, with the methods of a simulated cluster.

Time is real: `trio.sleep(30)` takes half a minute. The process of the test is a member of weight 0, from which the test
makes its calls, and to which each node reports its view of the cluster. A method that needs a simulation skips the
test. `relayed_cluster` adds the faults of the network, the disks, the clocks and the storage.

A `RealNode` stands for one node over all its *lives*, each of which is a process. `RealCluster.start` describes what a
process has to import and run in a `ChildSetup`, and `RealNode.live` runs one life. The `Observer` is the test's member.
The methods under ``TYPE_CHECKING`` do not exist: `SkipsUnsupported.__getattr__` skips a test that asks for one.
"""

import os
import secrets
import shutil
import signal
import sys
from collections import deque
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import CoroutineType
from typing import TYPE_CHECKING, Any, ClassVar, Final

import trio
from trio_util import RepeatedEvent

from swimring._internal.durations import Duration, to_seconds
from swimring.certificates import TlsSettings
from swimring.errors import CallError, ConfigError
from swimring.identity import KeyLike
from swimring.net import Network, SystemHost
from swimring.node import Node, NodeProcess, open_node
from swimring.ring import MAX_WEIGHT, HashRing, ring_seed
from swimring.service import Middleware, ResourceReplacement, Service, builtin_api
from swimring.swim import Member, Profile, Status, records_from_wire
from swimring.testing.clusters.cluster_node import Asker, BaseCluster, Beside, ClusterNode, check_count
from swimring.testing.clusters.load import Action, Check, Load, open_load
from swimring.testing.clusters.queues import wait_for_queues
from swimring.testing.clusters.skips import SkipsUnsupported, skip, skip_on_processes
from swimring.testing.clusters.web_setup import LOOPBACK, no_web_server, reserve_port, take_web_settings
from swimring.testing.world.runtime.call_log import CallLog, CallRecorder
from swimring.testing.world.runtime.history import History
from swimring.testing.world.runtime.simulation import dice
lazy from swimring.testing.clusters.cluster_faults import FaultBlock
lazy from swimring.testing.clusters.fault_plans import FaultStep

from .import_path import ImportPath
from .real_child import ChildSetup

SETTLES_WITHIN: Final = 120.0
"""Seconds after which `RealCluster.settled` fails."""

_OBSERVER: Final = "test"
_LISTEN: Final = "127.0.0.1:0"
_RINGS_FOLLOW_WITHIN: Final = 0.6  # a node updates its ring when the membership has been stable, after 0.5 s at most
_MAX_LINES: Final = 200
_RETRY_INTERVAL: Final = 0.1


# ------------------------------------------------------------------------------------------------------------- one node


class RealNode(SkipsUnsupported):
    """One node over all its lives, each of which is a process."""

    if TYPE_CHECKING:

        def freeze(self) -> None:
            """See `ClusterNode.freeze`."""

    def __init__(self, cluster: RealCluster, name: str, setup: Callable[[], ChildSetup], *, web_port: int = 0) -> None:
        """Create a node that is not running; `RealCluster.start` does this. ``setup`` returns what to start."""
        self.name = name
        self.said: deque[str] = deque(maxlen=_MAX_LINES)
        """The last 200 lines that its processes wrote to stdout and stderr."""
        self.hash_seeds: list[int] = []
        """The ``PYTHONHASHSEED`` of each of its lives."""
        self._cluster = cluster
        self._setup = setup
        self._caller = cluster.observer
        self._process: NodeProcess | None = None
        self._ending = self._drains = False  # whether the test has ended this life, and whether it did so by a drain
        self._ended = trio.Event()
        self._members: dict[str, Member] = {}
        self._points = 0
        self._web_port = web_port

    def __repr__(self) -> str:
        return f"<RealNode {self.name}, {'paused' if self.paused else 'running' if self.running else 'down'}>"

    @property
    def running(self) -> bool:
        """Whether its process runs and has joined."""
        return self._process is not None and not self._ending

    @property
    def paused(self) -> bool:
        """Whether its process runs, but is stopped."""
        return self.running and self._running_process().frozen

    @property
    def web_address(self) -> str:
        """``HOST:PORT`` of the server of ``web=``, on loopback. It stays the same when the node restarts.

        Raises:
            ConfigError: the node was started without ``web``.
        """
        if not self._web_port:
            raise no_web_server(self.name)
        return f"{LOOPBACK}:{self._web_port}"

    @property
    def pid(self) -> int:
        """The id of its process.

        Raises:
            ConfigError: the node is not running.
        """
        return self._running_process().pid

    @property
    def node(self) -> Node:
        """The `Node` in the process of the test, to make calls from: this one is in another process.

        Raises:
            ConfigError: this node is not running.
        """
        self._running_process()
        return self._caller.node

    # ------------------------------------------------------------------------------------------------------ signals

    def crash(self) -> None:
        """Kill the process with SIGKILL."""
        process = self._end(f"{self.name} killed")
        process.kill()

    def pause(self) -> None:
        """Stop the process with SIGSTOP. Does nothing if it is stopped already."""
        process = self._running_process()
        if not process.frozen:
            process.freeze()
            self._cluster.record_fault(f"pause {self.name}")

    def resume(self) -> None:
        """Continue the process with SIGCONT. Does nothing if it is not stopped."""
        if self.paused:
            self._running_process().resume()
            self._cluster.record_fault(f"resume {self.name}")

    async def drain(self) -> None:
        """Send SIGTERM; return when the process has ended."""
        is_draining = self._drains and not self._ended.is_set()
        if not is_draining:  # a second signal would cut the drain short
            process = self._end(f"drain {self.name}")
            self._drains = True
            process.drain()
        await self._ended.wait()

    async def restart(self, *, data: bool = True) -> Node:
        """Start a node that is down under its old name; return when it has joined.

        Args:
            data: whether it keeps its directory; otherwise that is deleted first.

        Raises:
            ConfigError: the node is running.
        """
        if self.running:
            raise ConfigError("node", self.name, "this node is running: crash it first, or let it leave")
        await self._ended.wait()
        if not data:
            shutil.rmtree(self._cluster.place / self.name, ignore_errors=True)
        self._cluster.record_fault(f"restart {self.name}{'' if data else ' without its data'}")
        await self._cluster.launch(self)
        return self.node

    def _end(self, text: str) -> NodeProcess:
        process = self._running_process()
        self._ending = True
        self._cluster.record_fault(text)
        return process

    def _running_process(self) -> NodeProcess:
        if self._process is None or self._ending:
            raise ConfigError("node", self.name, "this node is not running")
        return self._process

    async def live(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run one process from start to end; it never outlives this task."""
        self._ended = trio.Event()
        self._members = {}
        self._ending = self._drains = False
        cluster = self._cluster
        earlier_starts = len(self.hash_seeds)
        setup = replace(self._setup(), web_port=self._web_port)
        # `--swimring-seed` fixes the hash seed of pytest. Inherited, it would give the sets of all nodes one order.
        self.hash_seeds.append(dice("hash seed", cluster.seed, self.name, earlier_starts).randrange(1, 2**32))
        own = {"PYTHONHASHSEED": str(self.hash_seeds[-1]), "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        settings = {"name": self.name, "state": str(cluster.place / self.name), **setup.settings}
        setup = replace(setup, settings=settings, call_files=str(cluster.place / f"{self.name}.{earlier_starts}"))
        try:
            async with self._machine(setup) as (setup, variables):
                await self._run_process(setup, {**os.environ, **variables, **own}, task_status)
        finally:
            self._ended.set()
            cluster.changed()

    @asynccontextmanager
    async def _machine(self, setup: ChildSetup) -> AsyncIterator[tuple[ChildSetup, Mapping[str, str]]]:
        """Provide what one life needs beside its process; yield its final settings, and its further variables."""
        yield replace(setup, settings={"join": [str(self._caller.node.me.address)], **setup.settings}), {}

    async def _run_process(self, setup: ChildSetup, variables: Mapping[str, str], ready: trio.TaskStatus[None]) -> None:
        process = NodeProcess(
            self.name,
            [sys.executable, "-c", "from swimring.testing.processes.real_child import main; main()"],
            on_line=lambda _name, line: self.said.append(line),
            environment=variables,
            setup=setup.to_json(),
        )
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(process.run)
                if await process.wait_serving() is not None:
                    self._process = process
                    nursery.start_soon(self._follow_members)
                    ready.started()
                    self._cluster.changed()
                status = await process.wait_ended()
                nursery.cancel_scope.cancel()
        finally:
            self._process = None
        if not self._ending or status not in (0, -signal.SIGKILL):
            lines = "\n".join(self.said)
            raise AssertionError(f"{self.name} ended by itself, with status {status}; it said:\n{lines}")

    # -------------------------------------------------------------------------------------- its view of the cluster

    async def _follow_members(self) -> None:
        while True:
            try:
                async with self._caller.node.peer(self.name).open(builtin_api.follow) as items:
                    async for piece in items:
                        self._update_members(piece)
            except CallError:
                pass  # the connection was lost, as during a pause. If the process ends, this task is cancelled
            await trio.sleep(_RETRY_INTERVAL)

    def _update_members(self, piece: dict[str, Any]) -> None:
        # A complete list of members begins with the ring's points per node. Other pieces continue or update it.
        if "points" in piece:
            self._points = piece["points"]
            self._members = {}
        for member in records_from_wire(piece["members"]):
            self._members[member.name] = member
        for name in piece.get("gone", ()):
            self._members.pop(name, None)
        if not piece["more"]:
            self._cluster.changed()

    def sees_alive(self) -> set[str]:
        """Return the names of the members that are alive in its view; none before its first report."""
        return {name for name, member in self._members.items() if member.status is Status.ALIVE}

    def ring(self, service: str) -> HashRing:
        """Build the ring of ``service`` from the members that the node reports."""
        weights = {
            name: min(member.metadata.weight, MAX_WEIGHT)
            for name, member in self._members.items()
            if member.status.active and service in member.metadata.services
        }
        empty = HashRing.build({}, seed=ring_seed(self._cluster.name), points=self._points or 1)
        return empty.with_nodes(weights)


# ---------------------------------------------------------------------------------------------------------- the cluster


class Observer:
    """A node in the process of the test: a member that owns no keys."""

    def __init__(self, name: str = _OBSERVER) -> None:
        """Create an observer that is not running. It starts with the first nodes, because it uses their profile."""
        self.name = name
        self._node: Node | None = None
        self._stays = trio.CancelScope()

    @property
    def running(self) -> bool:
        """Whether the node is open."""
        return self._node is not None

    @property
    def node(self) -> Node:
        """The `Node`.

        Raises:
            ConfigError: the cluster has started no node yet.
        """
        if self._node is None:
            raise ConfigError("cluster", None, "no node was started yet")
        return self._node

    def leave(self) -> None:
        """Let `live` leave the cluster in good order, and return."""
        self._stays.cancel()

    async def live(
        self,
        cluster: RealCluster,
        setup: ChildSetup,
        network: Network | None = None,
        join: Sequence[str] = (),
        *,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Run the node, with the profile and the certificate of ``setup``, until it is cancelled or until `leave`."""
        async with (
            open_node(
                cluster=cluster.name,
                name=self.name,
                listen=_LISTEN,
                profile=setup.profile,
                tls=setup.tls,
                weight=0,
                secret=cluster.secret or None,
                seal=cluster.seal,
                drain_within=0.0,
                network=network,
                join=join,
                instruments=[CallRecorder(self.name, cluster.call_log.note)],
            ) as self._node,
            self._node.events() as events,
        ):
            task_status.started()
            with self._stays:
                async for _ in events:
                    cluster.changed()


class RealCluster(BaseCluster[RealNode], SkipsUnsupported):
    """The nodes n1, n2, ... in processes of their own; opened by `open_real_cluster`.

    Attributes:
        history: the faults so far.
        name: the name of the cluster; unique to this run, unless the cluster has ``faults``.
        seed: the seed of the plans of faults, of the times of a load's calls, and of the hash seeds.
        observer: the node in the process of the test, unless the cluster has ``faults``.
        secret: the keys of the cluster.
        seal: as for `open_node`.
        place: the folder in which each node has a directory.
        storage: the database with which later lives start; at first an SQLite file in `place`.
        loads: the loads so far.
    """

    _node_type: ClassVar[type[RealNode]] = RealNode

    if TYPE_CHECKING:
        inject: Callable[..., FaultBlock]
        inject_disk: Callable[..., FaultBlock]
        partition: Callable[..., FaultBlock]
        isolate: Callable[..., FaultBlock]
        one_way: Callable[..., FaultBlock]
        break_link: Callable[..., FaultBlock]
        nothing_left: Callable[..., CoroutineType[Any, Any, None]]
        loss: Callable[..., FaultBlock]
        duplication: Callable[..., FaultBlock]
        reordering: Callable[..., FaultBlock]
        corruption: Callable[..., FaultBlock]
        latency: Callable[..., FaultBlock]
        bandwidth: Callable[..., FaultBlock]
        refuse: Callable[..., FaultBlock]
        half_open: Callable[..., FaultBlock]
        clock_skew: Callable[..., FaultBlock]
        clock_drift: Callable[..., FaultBlock]
        full_disk: Callable[..., FaultBlock]
        failing_disk: Callable[..., FaultBlock]
        slow_disk: Callable[..., FaultBlock]
        torn_writes: Callable[..., FaultBlock]
        forgetful_disk: Callable[..., FaultBlock]
        storage_away: Callable[..., FaultBlock]
        slow_storage: Callable[..., FaultBlock]
        failing_storage: Callable[..., FaultBlock]
        flapping: Callable[..., Any]
        check: Callable[..., None]

        async def random_faults(self, *args: Any, **kwargs: Any) -> list[FaultStep]:
            """See `Cluster.random_faults`."""

        async def random_fault(self, *args: Any, **kwargs: Any) -> FaultStep:
            """See `Cluster.random_fault`."""

        async def run_faults(self, *args: Any, **kwargs: Any) -> None:
            """See `Cluster.run_faults`."""

        async def proxy(self, *args: Any, **kwargs: Any) -> ClusterNode:
            """See `Cluster.proxy`."""

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        name: str,
        seed: int,
        secret: bytes | Sequence[bytes] | None,
        seal: str,
        place: Path,
    ) -> None:
        """Create a cluster without nodes; `open_real_cluster` does this."""
        self.name = f"{name}-{secrets.token_hex(4)}"  # other clusters on this machine must not join it
        self.seed = seed
        began = trio.current_time()
        self._boot_time_then = SystemHost().boot_time()
        self.history = History(began=began)
        self.call_log = CallLog(began=began)
        self.loads: list[Load[Any]] = []
        self.observer = Observer()
        self.secret = [secret] if isinstance(secret, bytes) else list(secret or ())
        self.seal = seal
        self.place = place
        self.storage = str(place / "storage.sqlite")
        self._nursery = nursery
        self._nodes: dict[str, RealNode] = {}
        self._setups: dict[str, Callable[[], ChildSetup]] = {}
        self._services: set[str] = set()
        self._needs_database = False
        self._change = RepeatedEvent()

    def __repr__(self) -> str:
        return f"<RealCluster {self.name}: {len(self.running)} of {len(self._nodes)} processes run>"

    @property
    def askers(self) -> tuple[Asker, ...]:
        """The nodes from which a load makes its calls: the one in the process of the test."""
        return (self.observer,)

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
        middleware: Sequence[Middleware] = (),
        resources: Sequence[ResourceReplacement] = (),
        tls: TlsSettings | None = None,
        **settings: Any,
    ) -> list[RealNode]:
        """Start ``count`` more processes at once; return when all have joined.

        They import ``services``, ``web``, ``beside``, ``middleware``, and the ``resources`` with their openers. The
        test is skipped if one of them cannot be imported, or if a further setting of `open_node` is an object.
        """
        check_count(count)
        ahead = to_seconds(skew, "skew")
        if drift:
            skip_on_processes("drift")
        web_settings = take_web_settings(web, settings)
        for name, value in settings.items():
            if not isinstance(value, str | int | float | list | dict | None):
                skip_on_processes(name)
        imported = tuple(_importable(service) for service in services)
        runs_beside = None if beside is None else _importable(beside)
        served = None if web is None else _importable(web)
        around = tuple(_importable(function) for function in middleware)
        replaced = tuple((_importable(opened.resource), _importable(opened.opener)) for opened in resources)
        self._services |= {service.name for service in services}
        is_durable = any(keys.options.durable for service in services for keys in service.owned)
        self._needs_database |= is_durable or beside is not None or web is not None  # these may add a service

        def setup() -> ChildSetup:
            return ChildSetup(
                services=imported,
                beside=runs_beside,
                web=served,
                web_settings=web_settings,
                middleware=around,
                resources=replaced,
                profile=profile,
                seed=self.seed,
                skew=ahead,
                time_zero=self._boot_time_then,
                secret=tuple(key.hex() for key in self.secret),
                tls=tls,
                settings={
                    "cluster": self.name,
                    "listen": _LISTEN,
                    "weight": weight,
                    "zone": zone,
                    "seal": self.seal,
                    "storage": self.storage,
                    **settings,
                },
            )

        await self._prepare(setup())
        return await self._start(count, setup)

    async def _prepare(self, setup: ChildSetup) -> None:
        """Start the member of the test, unless it runs."""
        if setup.skew:
            self._lack("skew")
        if setup.tls is not None:
            skip("tls cannot be had with --swimring-real: one member makes the calls of all nodes, and so lacks their "
                 "identities; use --swimring-real-faults")  # fmt: skip
        if not self.observer.running:
            await self._nursery.start(self.observer.live, self, setup)

    async def _start(self, count: int, setup: Callable[[], ChildSetup]) -> list[RealNode]:
        names = [f"n{len(self._nodes) + number}" for number in range(1, count + 1)]
        ports = {name: 0 if setup().web is None else reserve_port(self._nursery) for name in names}
        started = [self._node_type(self, name, setup, web_port=ports[name]) for name in names]
        self._setups.update(dict.fromkeys(names, setup))
        self._nodes.update(zip(names, started, strict=True))
        async with trio.open_nursery() as nursery:
            for node in started:
                nursery.start_soon(self.launch, node)
        return started

    async def launch(self, node: RealNode) -> None:
        """Start one life of ``node``."""
        await self._nursery.start(node.live)

    async def power_cut(self, seconds: Duration = 1.0) -> None:
        """Kill all running processes at once, and start them after ``seconds``; return when all have joined."""
        seconds = to_seconds(seconds, "seconds")
        nodes = self.running
        for node in nodes:
            node.crash()
        await trio.sleep(seconds)
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.restart)

    # ------------------------------------------------------------------------------------------------ agreement

    def owners_of(self, key: KeyLike, service: Service | str | None = None) -> dict[str, str]:
        """Return the name of the owner of ``key`` in the ring of each `awake` node, by the name of that node.

        Raises:
            ConfigError: no service is named, and the cluster has several or none.
        """
        if isinstance(service, str):
            name = service
        elif service is None:
            name = self._only_service()
        else:
            name = service.name
        return {node.name: node.ring(name).lookup(key) or "" for node in self.awake}

    def _only_service(self) -> str:
        if len(self._services) != 1:
            raise ConfigError("service", None, f"name one of: {', '.join(sorted(self._services)) or 'none'}")
        return next(iter(self._services))

    async def settled(self, *, sent_calls: bool = False, consumers: bool = False) -> float:
        """Wait until all `awake` nodes and the test see exactly each other alive, and rings have followed.

        Args:
            sent_calls: whether to wait also until each call of ``own.send`` has arrived, with those that it sends.
            consumers: whether to wait also until each record is consumed. A consumer that is paused is passed over.

        Returns:
            The seconds it took.

        Raises:
            AssertionError: it took more than 120 s. The text lists the views, or what waits and why.
        """
        began = trio.current_time()
        await self._wait_for_agreement()
        if sent_calls or consumers:
            await wait_for_queues(lambda: self.awake, sent_calls=sent_calls, consumers=consumers, within=SETTLES_WITHIN)
        return trio.current_time() - began

    async def _wait_for_agreement(self) -> None:
        with trio.move_on_after(SETTLES_WITHIN):
            while True:
                while not self._members_agree():
                    await self._change.wait()
                # The agreement has to last for this long, so that the rings have followed it.
                with trio.move_on_after(_RINGS_FOLLOW_WITHIN):
                    while self._members_agree():
                        await self._change.wait()
                if self._members_agree():
                    return
        raise AssertionError(f"not settled within {SETTLES_WITHIN:.0f} s: {'; '.join(self._views())}")

    def _observers(self) -> Collection[Observer]:
        return [self.observer]

    def _members_agree(self) -> bool:
        names = {node.name for node in self.awake} | {observer.name for observer in self._observers()}
        return all(seen == names for seen in self._alive_by_view().values())

    def _alive_by_view(self) -> dict[str, set[str]]:
        own = {
            observer.name: {member.name for member in observer.node.members if member.status is Status.ALIVE}
            for observer in self._observers()
        }
        return own | {node.name: node.sees_alive() for node in self.awake}

    def _views(self) -> list[str]:
        return [
            f"{name} sees {', '.join(sorted(seen)) or 'no member yet'}" for name, seen in self._alive_by_view().items()
        ]

    def changed(self) -> None:
        """Wake tasks that wait for the cluster to change."""
        self._change.set()

    def record_fault(self, text: str) -> None:
        """Add a fault to the history."""
        self.history.note_fault(text)
        self.changed()

    # ----------------------------------------------------------------------------------------------------- load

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
        """Make calls as `SimCluster.load` does, in real seconds and all from the process of the test.

        Raises:
            ConfigError: the rate or a time is not above 0, or ``give_up`` is not between 0 and 1.
        """
        patience = to_seconds(patience, "patience")
        only = None if only is None else frozenset(only)
        return open_load(
            self, action, rate=rate, check=check, patience=patience, opened=self.loads.append, only=only,
            give_up=give_up, give_up_within=to_seconds(give_up_within, "give_up_within"),
        )  # fmt: skip


def _importable(thing: object) -> ImportPath:
    try:
        return ImportPath.of(thing)
    except ConfigError as error:
        skip_on_processes(repr(thing), because=str(error))
