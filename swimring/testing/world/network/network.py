"""A simulated network in one process, in which tests cut links and kill hosts, and which repeats itself for a seed.

    async with open_simulated_network(seed=7) as network:
        binding = await network.at("a").bind(Address("a", 7979))
        with network.partition("a", "b"):
            ...

A host is only a name, and the first call of `at` creates it. Packets take virtual time, and a fault lasts as long as
its ``with`` block. The sockets of a host end with its life, and the next `at` begins a new one.

    `SimulatedNetwork`   the test's view: all hosts, their bound ports, and the methods that cause faults
    `HostNetwork`        the view of one life of one host: bind, connect, resolve. It is the `Network` that a node gets
    `SimProcess`         a program of the test that runs on a host, and can be paused, killed and restarted
    `ProcessTable`       all such programs of one network

For each packet, `NetworkCore.judge` asks the active faults for a `Verdict`: cut, lost, delayed and so on. The packet
then waits in a queue until its time of arrival. docs/reference/simulation.md lists the differences from real networks.
"""

import enum
import errno
import functools
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

import trio

from swimring._internal.durations import Duration, to_seconds
from swimring._internal.signatures import signature_of
from swimring.errors import ConfigError
from swimring.identity import Address
from swimring.net import Binding, Datagrams, Network, simulated_machine
from swimring.testing.world.runtime.current import current_simulation, running_simulation
from swimring.testing.world.runtime.determinism_guard import is_answering
from swimring.testing.world.runtime.history import History
from swimring.testing.world.runtime.host_answers import register
from swimring.testing.world.runtime.refusals import allow_as_now
from swimring.testing.world.runtime.signals import Signals
from swimring.testing.world.runtime.sim_host import Clock, SimulatedHost
from swimring.testing.world.runtime.simulation import current_seed, dice
from swimring.testing.world.runtime.stray_cancellations import checking_nurseries
from swimring.testing.world.runtime.system_tasks import run_process
from swimring.testing.world.runtime.task_gate import TaskGate

from .network_core import Counters, HostStatistics, Life, NetworkCore, Trace
from .packet_faults import (
    BrokenLink,
    Fault,
    Hosts,
    Isolation,
    Latency,
    PacketFault,
    PacketKind,
    Partition,
    Refusal,
    Stale,
    Verdict,
    chance,
    host_set,
)
from .sockets import SimulatedDatagrams, SimulatedListener
from .streams import SimulatedStream, connect_streams
from .trio_sockets import HostSockets, SocketLayer

CONNECT_GIVES_UP_AFTER: Final = 127.0
"""Seconds after which a handshake without an answer fails, as on Linux by default."""
DRAINS_WITHIN: Final = 30.0
"""Virtual seconds after SIGTERM at which a program is killed, as in Kubernetes by default."""

_FIRST_FREE_PORT: Final = 49_152
_RECEIVE_BUFFER: Final = 1024
_BACKLOG: Final = 128
_BACKLOG_RETRY: Final = 1.0

_LOOPBACK: Final = frozenset({"127.0.0.1", "::1", "localhost"})
_WILDCARD: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104 - these are compared, not bound

LAN: Final = Latency(low=0.0002, high=0.001)
"""The default latency of a simulated network: 0.2 to 1 ms."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class GroupMember:
    """A socket that receives the datagrams of a multicast group."""

    host: str
    loopback: bool
    datagrams: SimulatedDatagrams


class SimulatedNetwork:
    """All hosts and the links between them; opened by `open_simulated_network`.

    Like a real network, the simulated one loses datagrams when a buffer is full (at 1,024 datagrams), and makes a
    sender wait when a stream is full (at 128 KiB). Both split and merge the pieces of a stream, and reset a connection
    that is closed with unread data. Within one host, a packet takes 20 to 50 microseconds, and no fault affects it. The
    simulation differs from a real network in these details:

    - The delay of a lost segment is drawn when it is first sent: 0.2 s, doubled at most 8 times.
    - A cut in one direction does not stall the other.
    - Acknowledgements take no time, and datagrams have up to 65,507 bytes.
    - The connections of a killed process are always reset, which is harder for the peer than FIN.
    - Socket options are stored, but only ``SO_LINGER`` of 0 has an effect: closing resets the connection. The backlog
      of a listener is always 128.
    - The port of a closed connection is free at once.
    - There are no real descriptors, ``dup``, ``MSG_OOB``, ancillary data or multicast.
    - Trio's clock is the same for all hosts.

    ``network.trace.digest`` is a hash of every packet that was delivered. If two runs have the same digest, they have
    delivered the same bytes at the same virtual times. ``network.trace.last`` describes the latest deliveries in words.
    The bytes of TLS differ in each run, so only their times are recorded. For a fault of your own, pass
    ``network.inject`` an object with a method ``judge(packet)``.
    """

    def __init__(
        self, seed: int, *, latency: Latency, stream_buffer: int, fragmentation: float, resolution: float
    ) -> None:
        """Create a network without hosts."""
        self.seed = seed
        self.stream_buffer = stream_buffer
        self.fragmentation = chance(fragmentation, "fragmentation")
        self.core = NetworkCore(rng=dice("network", seed), latency=latency, resolution=resolution)
        self._lives: dict[str, Life] = {}
        self._counters: dict[str, Counters] = {}
        self._datagrams: dict[Address, SimulatedDatagrams] = {}
        self._listeners: dict[Address, SimulatedListener] = {}
        self._loopback_only: set[Address] = set()
        """The ports that were bound to a loopback address, and which only their own host reaches."""
        self._refused_on_loopback: Address | None = None
        """The last loopback address that was dialled in vain. A real server of a fixture may listen there."""
        self._names: dict[str, tuple[str, ...]] = {}
        """The simulated DNS: the hosts of each name."""
        self._host_networks: dict[str, HostNetwork] = {}
        self.processes: ProcessTable
        """Set by `open_simulated_network`, which has the nursery for it."""
        self._groups: dict[Address, list[GroupMember]] = {}

    def __repr__(self) -> str:
        return f"<SimulatedNetwork seed={self.seed} hosts={', '.join(self._lives) or 'none'}>"

    # ------------------------------------------------------------------------------------------------- hosts

    def at(self, host: str) -> HostNetwork:
        """Return the network as ``host`` sees it. Creates the host, or its next life if the last one has ended."""
        if host in _LOOPBACK or host in _WILDCARD or not host:
            raise ConfigError("host", host, "a simulated host has a name of its own: every host has its own loopback")
        life = self._lives.get(host)
        if life is None or not life.alive:
            counters = self._counters.setdefault(host, Counters())
            number = 1 if life is None else life.number + 1
            life = self._lives[host] = Life(host, number, counters)
            if host in self.core.silent_hosts:  # it was frozen, and answers again
                self.core.silent_hosts.remove(host)
                self.core.resume_stalled()
        return HostNetwork(self, life)

    def host(self, name: str, *, skew: Duration = 0.0, drift: float = 0.0) -> SimulatedHost:
        """Return the machine of the current life of ``name``.

        Its wall clock is ``skew`` seconds ahead, and its boot clock gains ``drift`` seconds a second.
        """
        skew = to_seconds(skew, "skew")
        number = self.at(name).life.number
        machine = SimulatedHost(name, seed=self.seed, life=number, skew=skew, drift=drift)
        register(machine)
        return machine

    async def run(self, host: str, function: Callable[..., Awaitable[Any]], *args: Any) -> SimProcess:
        """Start ``function(*args)`` as the process of ``host``, whose sockets, clocks and random numbers it gets.

        Returns when the function has called ``task_status.started()``, if it has that parameter, else at once. The
        process is killed when the network closes.

        Raises:
            ConfigError: a process runs on that host already, or no simulation is running.
        """
        process = SimProcess(self.processes, host, function, args)
        await self.processes.launch(process)
        return process

    def set_name(self, name: str, *hosts: str) -> None:
        """Let ``name`` resolve to ``hosts`` in this order; without hosts it is unknown."""
        self._names[name] = hosts

    def crash(self, host: str) -> None:
        """Kill the process on ``host``: its sockets close, peers get resets, and new connections are refused.

        Sockets of the killed process raise `trio.ClosedResourceError`. The next `at` starts a new life.
        """
        self._end(host, silently=False)

    def freeze(self, host: str) -> None:
        """Lose the machine: unlike after `crash`, peers get nothing, and their connections and handshakes hang.

        After the next `at`, the new life answers segments for connections of the old one with a reset.
        """
        self._end(host, silently=True)

    def _end(self, host: str, *, silently: bool) -> None:
        life = self._lives.get(host)
        if life is None or not life.alive:
            raise ConfigError("host", host, "only a running host can end")
        if silently:
            self.core.silent_hosts.add(host)
        life.end(silently=silently)

    def statistics(self, host: str) -> HostStatistics:
        """Return the traffic of ``host`` so far."""
        return self._counters.get(host, Counters()).snapshot()

    @property
    def trace(self) -> Trace:
        """The hash of all deliveries so far."""
        return self.core.trace

    # ------------------------------------------------------------------------------------------------ faults
    #
    # Faults that take `hosts` affect packets from and to these hosts; None is all packets.

    def inject(self, fault: Fault) -> AbstractContextManager[None]:
        """Apply ``fault`` within the block."""
        return self.core.inject(fault)

    def partition(self, one: Hosts, other: Hosts) -> AbstractContextManager[None]:
        """Cut the two groups from each other; the remaining hosts reach both."""
        return self.inject(Partition(host_set(one), host_set(other)))

    def isolate(self, hosts: Hosts) -> AbstractContextManager[None]:
        """Cut ``hosts`` from all others."""
        return self.inject(Isolation(host_set(hosts)))

    def one_way(self, source: Hosts, target: Hosts) -> AbstractContextManager[None]:
        """Cut the direction from ``source`` to ``target``; the other direction works."""
        return self.inject(Partition(host_set(source), host_set(target), one_way=True))

    def break_link(self, one: Hosts, other: Hosts, *, one_way: bool = False) -> AbstractContextManager[None]:
        """Drop the packets between the groups, as `partition` and `one_way` do, but let nodes tunnel around."""
        return self.inject(BrokenLink(host_set(one), host_set(other), one_way=one_way))

    def loss(self, probability: float, hosts: Hosts | None = None) -> AbstractContextManager[None]:
        """Lose datagrams with this probability; segments and handshakes arrive late, after retransmission."""
        return self._affect(Verdict(loss=chance(probability, "loss")), hosts)

    def duplication(self, probability: float, hosts: Hosts | None = None) -> AbstractContextManager[None]:
        """Deliver datagrams twice with this probability."""
        return self._affect(Verdict(duplicate=chance(probability, "duplication")), hosts)

    def latency(
        self, low: Duration, high: Duration, hosts: Hosts | None = None, *, tail: Duration = 0.0
    ) -> AbstractContextManager[None]:
        """Draw travel times as `Latency` describes, which reorders datagrams."""
        low = to_seconds(low, "low")
        high = to_seconds(high, "high")
        tail = to_seconds(tail, "tail")
        return self._affect(Verdict(latency=Latency(low=low, high=high, tail=tail)), hosts)

    def refuse(self, hosts: Hosts) -> AbstractContextManager[None]:
        """Let ``hosts`` refuse new connections; existing ones and datagrams work."""
        return self.inject(Refusal(host_set(hosts)))

    def reordering(self, probability: float, hosts: Hosts | None = None) -> AbstractContextManager[None]:
        """Delay datagrams by up to 50 ms with this probability, so that later ones overtake them."""
        return self._affect(Verdict(detour=chance(probability, "reordering")), hosts)

    def corruption(self, probability: float, hosts: Hosts | None = None) -> AbstractContextManager[None]:
        """Flip a bit of a datagram with this probability; segments are sent again, because of their checksums."""
        return self._affect(Verdict(corruption=chance(probability, "corruption")), hosts)

    def bandwidth(self, bytes_per_second: float, hosts: Hosts | None = None) -> AbstractContextManager[None]:
        """Limit each direction between two hosts to ``bytes_per_second``."""
        if not bytes_per_second > 0:
            raise ConfigError("bandwidth", bytes_per_second, "more than no bytes per second")
        return self._affect(Verdict(bandwidth=bytes_per_second), hosts)

    def half_open(self, one: Hosts, other: Hosts) -> AbstractContextManager[None]:
        """Silently drop everything on connections that are open between the groups; new connections work."""
        return self.inject(Stale(host_set(one), host_set(other), self.core.connections))

    def _affect(self, verdict: Verdict, hosts: Hosts | None) -> AbstractContextManager[None]:
        return self.inject(PacketFault(verdict, None if hosts is None else host_set(hosts)))

    # ----------------------------------------------------------------------------- for the sockets of the hosts

    def resolve(self, host: str) -> tuple[str, ...]:
        """Return the hosts to which a name resolves."""
        if host in self._lives or host in _LOOPBACK or host in _WILDCARD:
            return (host,)
        if hosts := self._names.get(host):
            return hosts
        raise socket.gaierror(socket.EAI_NONAME, f"{host!r} is not a simulated host")

    def sockets_of(self, host: str) -> HostSockets:
        """Return the sockets of the latest life of ``host``. Unlike `at`, this does not revive a killed host."""
        life = self._lives.get(host) or self.at(host).life
        if host not in self._host_networks or self._host_networks[host].life is not life:
            self._host_networks[host] = HostNetwork(self, life)
        own = self._host_networks[host]
        return HostSockets(
            name=host, bind_listener=own.bind_listener, bind_datagrams=own.bind_datagrams, connect=own.connect_from
        )

    def first_host(self, name: str) -> str:
        """Return the first host that `set_name` gave ``name``, else ``name``."""
        return next(iter(self._names.get(name, ())), name)

    def knows(self, host: str) -> bool:
        """Return whether ``host`` was ever created."""
        return host in self._lives

    def listener(self, target: Address, *, source: str) -> SimulatedListener | None:
        """Return the listener at ``target``, the address of a simulated host, if ``source`` can reach it."""
        if self._is_out_of_reach(target, source):
            return None
        return self._listeners.get(target)

    def occupy(
        self, key: Address, datagrams: SimulatedDatagrams | None, listener: SimulatedListener | None, *, loopback: bool
    ) -> None:
        """Bind a port for one protocol or both."""
        if datagrams is not None:
            self._datagrams[key] = datagrams
        if listener is not None:
            self._listeners[key] = listener
        if loopback:
            self._loopback_only.add(key)

    def is_free(self, key: Address) -> bool:
        """Return whether the port is free for both protocols."""
        return key not in self._datagrams and key not in self._listeners

    def is_free_for_datagrams(self, key: Address) -> bool:
        """Return whether the port is free for datagrams."""
        return key not in self._datagrams

    def is_free_for_listener(self, key: Address) -> bool:
        """Return whether the port is free for connections."""
        return key not in self._listeners

    def vacate_datagrams(self, key: Address) -> None:
        """Free the port for datagrams."""
        del self._datagrams[key]
        self._forget_loopback(key)

    def vacate_listener(self, key: Address) -> None:
        """Free the port for connections."""
        del self._listeners[key]
        self._forget_loopback(key)

    def _forget_loopback(self, key: Address) -> None:
        if self.is_free(key):
            self._loopback_only.discard(key)

    def _is_out_of_reach(self, target: Address, source: str) -> bool:
        return target in self._loopback_only and source != target.host

    def join_group(self, group: Address, member: GroupMember) -> None:
        """Deliver datagrams for ``group`` to ``member``, too."""
        self._groups.setdefault(group, []).append(member)

    def quit_group(self, group: Address, member: GroupMember) -> None:
        """Stop delivering datagrams for ``group`` to ``member``."""
        self._groups[group].remove(member)

    def send_to_group(self, payload: bytes, source: Address, *, sender: GroupMember, group: Address) -> None:
        """Send to all members of ``group``, the sender included. Loopback members only reach their own host."""
        for member in self._groups.get(group, ()):
            if member.host == sender.host or not (member.loopback or sender.loopback):
                deliver = functools.partial(self._deliver_to_member, source, member)
                self._transmit(payload, deliver, source_host=sender.host, target_host=member.host)

    def _deliver_to_member(self, source: Address, member: GroupMember, payload: bytes) -> None:
        accepted = member.host not in self.core.silent_hosts and member.datagrams.deliver(payload, source)
        what = "datagram" if accepted else "undelivered"
        self.trace.record(trio.current_time(), f"{what} {source}>{member.host} in a group", payload)

    def send_datagram(self, payload: bytes, source: Address, *, source_host: str, target: Address) -> None:
        """Send ``payload`` to ``target``, the address of a simulated host."""
        deliver = functools.partial(self._deliver, source, source_host, target)
        self._transmit(payload, deliver, source_host=source_host, target_host=target.host)

    def _transmit(
        self, payload: bytes, deliver: Callable[[bytes], None], *, source_host: str, target_host: str
    ) -> None:
        """Schedule the arrival of a datagram, unless a fault loses it."""
        core = self.core
        verdict = core.judge(source_host, target_host, PacketKind.DATAGRAM)
        if verdict.cut:
            return
        if verdict.loss and core.rng.random() < verdict.loss:
            return
        copies = 1
        if verdict.duplicate and core.rng.random() < verdict.duplicate:
            copies = 2
        for _ in range(copies):
            arrival = core.datagram_arrival(payload, source_host, target_host, verdict)
            if arrival is not None:
                delay, content = arrival
                core.deliveries.schedule(trio.current_time() + delay, functools.partial(deliver, content))

    def _deliver(self, source: Address, source_host: str, target: Address, payload: bytes) -> None:
        found = None if self._is_out_of_reach(target, source_host) else self._datagrams.get(target)
        accepted = found is not None and target.host not in self.core.silent_hosts and found.deliver(payload, source)
        what = "datagram" if accepted else "undelivered"
        self.trace.record(trio.current_time(), f"{what} {source}>{target}", payload)
        if found is None and self.knows(target.host):
            # A closed port answers with "port unreachable" of ICMP, which only a connected socket reports.
            sender = self._datagrams.get(Address(source_host, source.port))
            if sender is not None and sender.peer is not None and sender.peer.port == target.port:
                self._transmit(b"", sender.refuse, source_host=target.host, target_host=source_host)


class HostNetwork(Network):
    """The network as one host sees it, during one life of that host."""

    simulated = True

    def __init__(self, network: SimulatedNetwork, life: Life) -> None:
        """Attach ``life`` to ``network``."""
        self._network = network
        self._next_port = _FIRST_FREE_PORT
        self.life = life

    def __repr__(self) -> str:
        return f"<HostNetwork of {self.life}>"

    async def bind(self, address: Address) -> Binding:
        """Bind to the name of this host, a wildcard, or a loopback address, which only this host can reach."""
        binding = await self.reserve(address)
        binding.listener.listen()
        return binding

    async def reserve(self, address: Address) -> Binding:
        """Bind as `bind`, but refuse connections until `SimulatedListener.listen`."""
        await trio.lowlevel.checkpoint()
        address = self._check_bindable(address, self._network.is_free)
        return Binding(
            address=address, datagrams=self.bind_datagrams(address)[1], listener=self.bind_listener(address)[1]
        )

    def bind_datagrams(self, address: Address) -> tuple[Address, SimulatedDatagrams]:
        """Bind a port for datagrams only; return its address and the socket."""
        address = self._check_bindable(address, self._network.is_free_for_datagrams)
        port = self._on_network(address)
        datagrams = SimulatedDatagrams(
            self.life,
            address=address,
            capacity=_RECEIVE_BUFFER,
            send=functools.partial(self._send, address),
            on_close=functools.partial(self._network.vacate_datagrams, port),
        )
        self._network.occupy(port, datagrams, None, loopback=address.host in _LOOPBACK)
        return address, datagrams

    def bind_listener(self, address: Address) -> tuple[Address, SimulatedListener]:
        """Bind a port for connections only; return its address and a listener that does not listen yet."""
        address = self._check_bindable(address, self._network.is_free_for_listener)
        port = self._on_network(address)
        listener = SimulatedListener(
            self.life,
            address=address,
            capacity=_BACKLOG,
            on_close=functools.partial(self._network.vacate_listener, port),
        )
        self._network.occupy(port, None, listener, loopback=address.host in _LOOPBACK)
        return address, listener

    def _check_bindable(self, address: Address, is_free: Callable[[Address], bool]) -> Address:
        """Check that this host can bind ``address``; return it resolved, and with a free port in place of 0."""
        self._check_alive()
        address = Address(self._network.resolve(address.host)[0], address.port)
        if self._on_network(address).host != self.life.host:
            raise OSError(errno.EADDRNOTAVAIL, f"cannot bind {address}: that is not {self.life.host}")
        address = Address(address.host, address.port or self._free_port())
        if not is_free(self._on_network(address)):
            raise OSError(errno.EADDRINUSE, f"cannot bind {address}: Address already in use")
        return address

    async def connect(self, address: Address) -> SimulatedStream:
        """Connect to ``address``, of a name to its first host. A cut lets the attempt hang for at most 127 s."""
        return await self.connect_from(0, address)

    async def connect_from(self, port: int, address: Address) -> SimulatedStream:
        """Connect as `connect` does, from the local ``port``; from a free one if that is 0."""
        await trio.lowlevel.checkpoint()
        self._check_alive()
        target = self._on_network(Address(self._network.first_host(address.host), address.port))
        if not self._network.knows(target.host):
            raise OSError(errno.EHOSTUNREACH, f"no route to host: {address}")
        self.life.counters.connections_dialled += 1
        with trio.move_on_after(CONNECT_GIVES_UP_AFTER):
            return await self._shake_hands(target, address, port)
        raise TimeoutError(errno.ETIMEDOUT, f"no answer from {address}")

    async def _wait_for_tunnel(self, address: Address, *, outbound: bool) -> None:
        # Two nodes can relay their connection through a third one, whose links are whole. A simulated partition has to
        # stop that too, so such a tunnel waits here for as long as its two ends are partitioned.
        here = self.life.host
        there = self._on_network(Address(self._network.first_host(address.host), address.port)).host
        if outbound:
            await self._network.core.wait_for_tunnel(here, there)
        else:
            await self._network.core.wait_for_tunnel(there, here)

    async def join_group(self, group: Address, *, interface: str) -> Datagrams:
        """Join a multicast group on all hosts; with a loopback ``interface``, on this host only."""
        await trio.lowlevel.checkpoint()
        self._check_alive()
        here = Address(self.life.host, group.port)
        datagrams = SimulatedDatagrams(
            self.life,
            address=group,
            capacity=_RECEIVE_BUFFER,
            send=lambda payload, to: self._network.send_to_group(payload, here, sender=member, group=to),
            on_close=lambda: self._network.quit_group(group, member),
        )
        member = GroupMember(host=self.life.host, loopback=interface in _LOOPBACK, datagrams=datagrams)
        self._network.join_group(group, member)
        return datagrams

    async def resolve(self, address: Address) -> list[Address]:
        """Resolve a name that `SimulatedNetwork.set_name` has set; a host resolves to itself."""
        await trio.lowlevel.checkpoint()
        return [Address(host, address.port) for host in self._network.resolve(address.host)]

    async def _shake_hands(self, target: Address, dialled: Address, port: int) -> SimulatedStream:
        """Make the handshake of TCP with ``target``, which is ``dialled`` with the name of its host."""
        core = self._network.core
        here = self.life.host
        there = target.host
        while True:
            verdict = await core.send_handshake(here, there)
            listener = self._network.listener(target, source=here)
            if listener is None or not listener.listening or verdict.refused:
                if listener is None and dialled.host in _LOOPBACK:
                    self._network._refused_on_loopback = dialled  # noqa: SLF001 - of this module
                await core.send_handshake(there, here)
                raise ConnectionRefusedError(errno.ECONNREFUSED, f"no process listens on {dialled}")
            if not listener.full:
                break
            await trio.sleep(_BACKLOG_RETRY)
        local = Address(dialled.host if dialled.host in _LOOPBACK else here, port or self._free_port())
        stream = self._stream(self.life, local)
        accepted = self._stream(listener.life, dialled)
        connect_streams(stream, accepted)
        listener.deliver(accepted, local)
        core.trace.record(trio.current_time(), f"connection {local}>{dialled}")
        try:
            await core.send_handshake(there, here)
            self._check_alive()
        except BaseException:
            stream.close()
            raise
        return stream

    def _stream(self, life: Life, local: Address) -> SimulatedStream:
        network = self._network
        return SimulatedStream(
            network.core,
            life,
            local=local,
            capacity=network.stream_buffer,
            fragmentation=network.fragmentation,
        )

    def _send(self, bound: Address, payload: bytes, to: Address) -> None:
        target = self._on_network(to)
        if to.host in _LOOPBACK:
            source = to.host
        elif bound.host in _LOOPBACK:
            source = bound.host
        else:
            source = self.life.host
        self._network.send_datagram(payload, Address(source, bound.port), source_host=self.life.host, target=target)

    def _on_network(self, address: Address) -> Address:
        """Replace a loopback or wildcard address by the name of this host."""
        if address.host in _LOOPBACK or address.host in _WILDCARD:
            return Address(self.life.host, address.port)
        return address

    def _free_port(self) -> int:
        while True:
            port = self._next_port
            self._next_port = self._next_port + 1
            if self._next_port > 65_535:
                self._next_port = _FIRST_FREE_PORT
            if self._network.is_free(Address(self.life.host, port)):
                return port

    def _check_alive(self) -> None:
        if not self.life.alive:
            raise OSError(errno.ENETDOWN, f"this life of {self.life.host} is over")


class _ProcessState(enum.Enum):
    DOWN = "down"
    RUNNING = "running"
    PAUSED = "paused"


class SimProcess:
    """A program on a simulated host of its own, over all its lives; `SimulatedNetwork.run` starts it.

    An error of the program fails the test, unless the process was killed before.

    You can pass the process in place of a node to the cluster's faults of networks and clocks. The program gets SIGTERM
    from ``open_signal_receiver`` of Trio or anyio, or from ``node.wait_stop_asked()``, but not from ``signal.signal``.
    ``cluster.load`` makes its calls only from nodes, so run the clients of your program as programs, too, and record
    their calls.

    The test itself runs on the host ``test``. For programs, handlers and installed packages, the following things are
    simulated and belong to their host:

    - TCP and UDP sockets and name look-ups of Trio and anyio. Each host has an IPv4 address, and no IPv6.
    - Sockets of the standard library that a server binds and then hands to Trio, as hypercorn and
      ``anyio.create_tcp_listener`` do. No real port is bound.
    - ``time.time``, ``monotonic``, ``perf_counter``, ``datetime.now`` and their relatives, also as a
      ``default_factory``. Wall clocks begin in June 2025.
    - ``os.urandom``, ``uuid4``, ``uuid7``, ``secrets`` and ``random.Random()``.
    - System tasks (``trio.lowlevel.spawn_system_task``), which end with their process.

    If a web program uses ``asgi.client_lifespan``, it calls the nodes of the cluster as a client. If it uses
    ``asgi.lifespan``, it opens a node of its own with the arguments of that lifespan, such as ``listen``, ``advertise``
    and ``join``. That node is not among ``cluster.nodes`` and has no simulated disk or storage, so use ``beside`` for
    durable keys.

    Attributes:
        name: the name of the host.
        clock: the clocks of the host.
        started: the value that the current life has passed to ``task_status.started``.
    """

    def __init__(
        self, table: ProcessTable, name: str, function: Callable[..., Awaitable[Any]], args: tuple[Any, ...]
    ) -> None:
        """Create a process that is not running."""
        self.name = name
        self.clock = Clock()
        self.started: Any = None
        self._table = table
        self._allow = allow_as_now()
        """Gives a later life the same exceptions from the determinism guard that the test has at this moment."""
        self._function = function
        self._args = args
        self._state = _ProcessState.DOWN
        self._signals = Signals()
        self._result: Any = None
        self._ended = trio.Event()
        self._ended.set()

    def __repr__(self) -> str:
        return f"<SimProcess {self.name}, {self._state.value}>"

    @property
    def running(self) -> bool:
        """Whether the function has begun, and has neither returned nor been killed."""
        return self._state is not _ProcessState.DOWN

    @property
    def paused(self) -> bool:
        """Whether the process runs, but is stopped."""
        return self._state is _ProcessState.PAUSED

    def crash(self) -> None:
        """Kill the process, as SIGKILL does: no ``finally`` block runs, peers get resets, connections are refused."""
        self._check_running()
        self._table.network.crash(self.name)

    def freeze(self) -> None:
        """Lose the machine: peers receive nothing, not even resets."""
        self._check_running()
        self._table.network.freeze(self.name)

    def pause(self) -> None:
        """Stop the process, as SIGSTOP does. Its kernel still accepts connections and fills buffers."""
        self._check_running()
        if not self.paused:
            self._state = _ProcessState.PAUSED
            self._table.gate.stop(self.name)
            self._table.history._note_pause(self.name)  # noqa: SLF001 - no part of the public class

    def resume(self) -> None:
        """Continue a stopped process. Does nothing if it is not stopped."""
        if self.paused:
            self._state = _ProcessState.RUNNING
            self._table.gate.resume(self.name)
            self._table.history._note_resume(self.name)  # noqa: SLF001 - no part of the public class

    async def drain(self) -> None:
        """Send SIGTERM; return when the process has ended. It is killed if it still runs after 30 virtual seconds.

        The program gets the signal by `trio.open_signal_receiver`. Without an open receiver, this is exactly `crash`.

        Raises:
            ConfigError: the process is not running.
        """
        self._check_running()
        ended = self._ended
        patience = trio.CancelScope(deadline=trio.current_time() + DRAINS_WITHIN)
        if self._signals.send(signal.SIGTERM, default=patience.cancel):
            self._table.history.note_fault(f"drain {self.name}", "drain")
            with patience:
                await ended.wait()
            if ended.is_set():
                self._table.history.stir()
                return
            if trio.current_time() >= patience.deadline:
                self._table.history.note_fault(f"{self.name} has not ended {DRAINS_WITHIN:g} s after SIGTERM")
        self.crash()

    async def restart(self) -> None:
        """Call the function again with the same arguments; return as `SimulatedNetwork.run` does.

        Raises:
            ConfigError: the process is running.
        """
        if not self.running:
            self._table.history.note_fault(f"restart {self.name}")
        await self._table.launch(self)

    async def wait(self) -> Any:
        """Wait until the current life has ended; return the result of the function, or None if it was killed."""
        await self._ended.wait()
        return self._result

    def _check_running(self) -> None:
        if not self.running:
            raise ConfigError("process", self.name, "this process is not running")

    def abort(self, *, silently: bool) -> None:
        """Kill all tasks; the network calls this when the life of the host ends."""
        if self.running:
            self._table.gate.kill(self.name)
            self._end()
            self._table.history.note_end(self.name, silently=silently)

    def _end(self) -> None:
        self._state = _ProcessState.DOWN
        self._table.history.end(self.name, "life", "pause")
        self._ended.set()

    async def live(self, *, task_status: trio.TaskStatus[Any]) -> None:
        """Run one life from start to end."""
        network = self._table.network
        own_network = network.at(self.name)
        host = network.host(self.name)
        host.clock = self.clock
        life = own_network.life
        # A node or client that the program opens finds this network and this host here, unless the caller gets the real
        # world, as within `allow`.
        simulated_machine.set(lambda: (own_network, host) if is_answering() else (None, None))
        life.process = self
        self._signals = Signals()
        self._signals.attach(self.name)
        self._state = _ProcessState.RUNNING
        self._result = None
        self._ended = trio.Event()
        self._table.history.begin("life", self.name, f"{self.name} runs")

        async def main() -> Any:
            if "task_status" in signature_of(self._function).parameters:
                return await self._function(*self._args, task_status=task_status)
            task_status.started()
            return await self._function(*self._args)

        result = None
        try:
            result = await run_process(self.name, main)
        finally:
            if life.alive:  # a life that was killed unwinds after the test, and must not touch a later one
                self._result = result
                self._end()
                life.end(silently=False)


class ProcessTable:
    """The processes of one network, by host.

    Attributes:
        gate: holds back the tasks of stopped processes. A cluster replaces it by the gate of its nodes.
        history: the lives, pauses and faults of the processes. A cluster replaces it by its own.
        starting: the hosts whose programs have not called ``task_status.started()`` yet.
    """

    def __init__(self, network: SimulatedNetwork, nursery: trio.Nursery, undo: ExitStack) -> None:
        """Run processes in ``nursery``; ``undo`` is closed after that nursery."""
        self.network = network
        self.gate = TaskGate(network.core.deliveries)
        self.history = History()
        self.by_host: dict[str, SimProcess] = {}
        self.starting: set[str] = set()
        self._unused_gate: TaskGate | None = self.gate
        self._nursery = nursery
        self._undo = undo

    async def launch(self, process: SimProcess) -> None:
        """Start a life of ``process``."""
        current_simulation()  # raises outside of a simulation, where the sockets of the program would be real
        before = self.by_host.get(process.name, process)
        if before.running:
            raise ConfigError("host", process.name, "a process runs there: crash it first, or choose another host")
        await trio.lowlevel.checkpoint()
        # The table's own gate is installed for the first process, unless a cluster has replaced it. It is not installed
        # earlier, since Trio has one run queue for all networks.
        if self.gate is self._unused_gate:
            self._undo.enter_context(self.gate.installed())
            self._unused_gate = None
        self.network.at(process.name)  # raises if no host can have this name
        self.by_host[process.name] = process
        self.starting.add(process.name)
        try:
            with process._allow():  # noqa: SLF001 - of this module
                process.started = await self._nursery.start(process.live, name=f"simulated {process.name}")
        finally:
            self.starting.discard(process.name)

    def kill_all(self) -> None:
        """Kill the processes that still run."""
        for process in self.by_host.values():
            if process.running:
                process.crash()


@asynccontextmanager
async def open_simulated_network(
    *,
    seed: int | None = None,
    latency: Latency = LAN,
    stream_buffer: int = 131_072,
    fragmentation: float = 0.05,
    resolution: float = 0.0,
) -> AsyncIterator[SimulatedNetwork]:
    """Open a network whose random numbers follow from ``seed``.

    Args:
        seed: the seed; None for that of the running simulation.
        latency: the latency of every packet, unless a fault changes it.
        stream_buffer: bytes in transit or unread, in each direction of a connection, after which `send_all` waits.
        fragmentation: the probability that sent bytes arrive in two pieces.
        resolution: seconds to whose multiples arrivals are rounded, which makes large clusters cheaper; 0 for none.
    """
    network = SimulatedNetwork(
        current_seed() if seed is None else seed,
        latency=latency,
        stream_buffer=stream_buffer,
        fragmentation=fragmentation,
        resolution=resolution,
    )
    with ExitStack() as undo:
        if running_simulation() is None:
            undo.enter_context(checking_nurseries())
        if is_answering():
            # The caller gets simulated sockets, so those of Trio lead into this network during the block.
            undo.enter_context(SocketLayer(network.resolve, network.sockets_of).installed())
        async with trio.open_nursery() as nursery:
            network.processes = ProcessTable(network, nursery, undo)
            nursery.start_soon(network.core.deliveries.run)
            try:
                yield network
            finally:  # also if the test failed: a paused process would never end by itself
                network.processes.kill_all()
            nursery.cancel_scope.cancel()
