"""The relay carries the traffic of real processes over a simulated network that runs in real time.

    n1 --TCP--> relay --> [ simulated connection from n1 to n2 ] --> relay --TCP--> n2

All faults are judged in the process of the test, by the code that judges them in a simulation. So a fault is in force
from the statement that begins it. Faults inside of each process could not do that, and would fail in this case: n1 is
killed behind a *cut* (a simulated network partition), its kernel resets the connections, and n2 learns of the death
through the cut. Here the reset is one more segment of the simulated connection, and waits with the others.

A node's process (`relayed_machine`) asks the relay with one line, ``QUESTION HOST PORT``, and gets one byte back:
`YES`, `NO` (refused or failed), `LOST` (no answer came), `FULL` (the disk), or `DIRECT` (the port is no node's, so
connect to it without the relay).
Clients of other servers, such as a database driver, do not speak this protocol. They connect to a door: a port of the
relay that leads from one machine to one server.
"""

# ruff: noqa: SLF001 - it asks the simulated network and disks as their own sockets and stores do

import functools
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, NoReturn, cast

import trio

from swimring.identity import Address
from swimring.net import Binding, SocketNetwork
from swimring.testing.clusters.skips import skip_on_processes
from swimring.testing.clusters.web_setup import LOOPBACK
from swimring.testing.world.network.network import CONNECT_GIVES_UP_AFTER, SimulatedNetwork, open_simulated_network
from swimring.testing.world.network.network_core import Life
from swimring.testing.world.network.packet_faults import Latency
from swimring.testing.world.network.streams import SimulatedStream, connect_streams
from swimring.testing.world.storage.database import SimulatedDatabase
from swimring.testing.world.storage.disk import Disks

from .relayed_machine import DIRECT, FULL, LOST, NO, PORT, YES

_BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)
type _Serve = Callable[[trio.SocketStream], Awaitable[None]]


class _RealDatabase(SimulatedDatabase):
    """The faults of the links to a real database. Asking for its rows skips the test."""

    @property
    def rows(self) -> NoReturn:
        skip_on_processes("rows")

    @property
    def tables(self) -> NoReturn:
        skip_on_processes("tables")

    async def carry(self, host: str) -> bytes:
        """Delay one message between ``host`` and the database as the faults demand; return `YES`, `NO` or `LOST`."""
        if not self._troubles_of(host):
            return YES
        await trio.sleep(self._draw_delay(host))
        if self._is_away(host):
            return NO
        if self._is_lost(host):
            await trio.sleep(self._draw_silence())
            return LOST
        return YES


class Relay:
    """The links between real processes, and the faults of their disks and their database."""

    def __init__(self, network: SimulatedNetwork, binding: Binding, nursery: trio.Nursery) -> None:
        """Serve ``binding`` in ``nursery``."""
        self.network = network
        self.database = _RealDatabase(network.seed)
        self.disks = Disks(network.seed, network.trace)
        self.port = binding.address.port
        self.entered: set[str | None] = set()
        """The targets of the doors that a connection has used."""
        self._binding = binding
        self._nursery = nursery
        self._hosts: dict[int, str] = {}
        """The machine of each port that a node has bound."""
        self._closed: set[tuple[str, int]] = set()
        """Machines and ports whose processes have ended. The kernel may have given such a port to a stranger."""
        self._lives: dict[str, Life] = {}
        """For each machine, its present run from a boot to its loss. The end of that run aborts its connections."""
        self._doors: dict[tuple[str, str | None, Address], Address] = {}
        nursery.start_soon(self._pass_datagrams)
        nursery.start_soon(self._accept, binding, self._answer)

    def boot(self, host: str) -> None:
        """Create the machine ``host``, or bring a lost one back."""
        self._lives[host] = self.network.at(host).life

    def close_ports(self, host: str) -> None:
        """Refuse new connections to the ports that the processes of ``host`` have bound so far."""
        self._closed.update((host, port) for port, owner in self._hosts.items() if owner == host)

    async def door(self, source: str, target: str | None, server: Address) -> Address:
        """Return an address at which programs of ``source`` reach ``server``, which is on the host ``target``.

        Each source has a port of its own, since nothing else tells the clients of a server apart. The database is on no
        host (``target`` is None): as in a simulation, only the faults of the storage affect it.
        """
        if (source, target, server) not in self._doors:
            binding = await SocketNetwork().bind(Address(LOOPBACK, 0))
            self._doors[source, target, server] = binding.address
            self._nursery.start_soon(self._accept, binding, functools.partial(self._enter, source, target, server))
        return self._doors[source, target, server]

    async def _accept(self, binding: Binding, serve: _Serve) -> None:
        async def run(client: trio.SocketStream) -> None:
            with client.socket, suppress(*_BROKEN):
                await serve(client)

        try:
            while True:
                client, _ = await binding.listener.accept()
                self._nursery.start_soon(run, cast("trio.SocketStream", client))
        finally:
            binding.close()

    # --------------------------------------------------------------------------------------------------- datagrams

    async def _pass_datagrams(self) -> None:
        """Forward datagrams. Each begins with a port: that of its target as it arrives, of its sender as it leaves."""
        with suppress(trio.ClosedResourceError):
            while True:
                for payload, sender in await self._binding.datagrams.receive():
                    port = int.from_bytes(payload[: PORT.size])
                    source = self._hosts.get(sender.port)
                    target = self._hosts.get(port)
                    if source and target:
                        arrive = functools.partial(self._arrive, sender.port, port)
                        self.network._transmit(payload[PORT.size :], arrive, source_host=source, target_host=target)

    def _arrive(self, source: int, target: int, payload: bytes) -> None:
        async def send() -> None:
            with suppress(OSError, trio.ClosedResourceError):
                await self._binding.datagrams.send(PORT.pack(source) + payload, Address(LOOPBACK, target))

        if not self._nursery.cancel_scope.cancel_called:  # the network outlasts this nursery
            self._nursery.start_soon(send)

    # ------------------------------------------------------------------------------------------------- connections

    async def _answer(self, client: trio.SocketStream) -> None:
        """Answer the question of a node's process.

        "bound" registers a port of that machine, and "dial" connects to a port. "to" and "from" wait until no partition
        blocks a tunnel (a connection through a third node) in that direction. "storage" and "disk" ask whether one
        operation succeeds, and are answered as late as the faults demand.
        """
        match (await client.receive_some(256)).decode(errors="replace").split():
            case ["bound", host, port] if host in self._lives and port.isdecimal():
                self._hosts[int(port)] = host
                self._closed.discard((host, int(port)))
                await client.send_all(YES)
            case ["dial", host, port] if host in self._lives and port.isdecimal():
                await self._dial(client, host, int(port))
            case ["to" | "from" as direction, host, port] if host in self._lives and port.isdecimal():
                other = self._hosts.get(int(port), host)
                await self.network.core.wait_for_tunnel(*((host, other) if direction == "to" else (other, host)))
                await client.send_all(YES)
            case ["storage", host, _] if host in self._lives:
                await client.send_all(await self.database.carry(host))
            case ["disk", host, _] if host in self._lives:
                verdict = self.disks._judge(host)
                rng = self.disks.of(host).rng
                await trio.sleep(verdict.latency.draw(rng) if verdict.latency else 0)
                await client.send_all(NO if rng.random() < verdict.failing else FULL if verdict.full else YES)

    async def _dial(self, client: trio.SocketStream, source: str, port: int) -> None:
        """Connect a node to another. It learns the result when the handshake has made its way there and back."""
        if (target := self._hosts.get(port)) is None:
            await client.send_all(DIRECT)
            return
        async with trio.open_nursery() as nursery:
            answer = LOST
            near = None
            with trio.move_on_after(CONNECT_GIVES_UP_AFTER):
                near = await self._connect(source, target, Address(LOOPBACK, port), nursery)
                await self.network.core.send_handshake(target, source)
                answer = NO if near is None else YES
            with suppress(*_BROKEN):  # the node has given up, which `_splice` passes on
                await client.send_all(answer)
            if near is not None:
                await _splice(client, near)

    async def _enter(self, source: str, target: str | None, server: Address, client: trio.SocketStream) -> None:
        """Connect a program to a server. Its kernel has completed the handshake already, even behind a cut."""

        async def carry() -> bool:
            return target is not None or await self.database.carry(source) == YES

        self.entered.add(target)
        async with trio.open_nursery() as nursery:
            near = None
            with trio.move_on_after(CONNECT_GIVES_UP_AFTER):
                near = await self._connect(source, target or source, server, nursery) if await carry() else None
            if near is None:
                _reset(client)
            else:
                await _splice(client, near, carry)

    async def _connect(self, source: str, target: str, to: Address, nursery: trio.Nursery) -> SimulatedStream | None:
        """Return the end at ``source`` of a simulated connection that leads to ``to``; None if that is refused."""
        core = self.network.core
        if (await core.send_handshake(source, target)).refused or (target, to.port) in self._closed:
            return None
        try:
            server = await SocketNetwork().connect(to)
        except OSError:
            return None
        capacity = self.network.stream_buffer
        near, far = (
            SimulatedStream(core, self._lives[host], local=Address(host, 0), capacity=capacity, fragmentation=0)
            for host in (source, target)
        )
        connect_streams(near, far)
        nursery.start_soon(_splice, server, far)
        return near


async def _splice(
    real: trio.SocketStream, end: SimulatedStream, carry: Callable[[], Awaitable[bool]] | None = None
) -> None:
    """Copy both directions between a socket and its end of a simulated connection. If one breaks, reset the other.

    ``carry`` delays each message, and returns whether it arrives.
    """

    async def copy(source: trio.abc.ReceiveStream, target: trio.abc.HalfCloseableStream) -> None:
        async for data in source:
            if carry is not None and not await carry():
                raise trio.BrokenResourceError
            await target.send_all(data)
        await target.send_eof()

    with real.socket:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(copy, real, end)
                nursery.start_soon(copy, end, real)
        except* _BROKEN:
            end.close(reset=True)
            _reset(real)
        end.close()


def _reset(stream: trio.SocketStream) -> None:
    """Close ``stream`` with a TCP reset, which a linger time of 0 causes."""
    with suppress(OSError):
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    stream.socket.close()


@asynccontextmanager
async def open_relay(seed: int) -> AsyncIterator[Relay]:
    """Open a relay on the loopback. Without a fault, its links add no delay of their own."""
    async with open_simulated_network(seed=seed, latency=Latency(low=0, high=0)) as network:
        binding = await SocketNetwork().bind(Address(LOOPBACK, 0))
        async with trio.open_nursery() as nursery:
            try:
                yield Relay(network, binding, nursery)
            finally:
                nursery.cancel_scope.cancel()
