"""The network, disk, SQLite and wall clock of a process whose faults a `Relay` decides.

In a test cluster of real processes, the relay is a proxy in the test's process that knows which faults are in force.
This file is its counterpart in each node's process. The replacements are ordinary arguments of `open_node`, except for
the clock. A node has no code for faults, and no setting that could turn them on.

A process asks the relay over a new connection, with the line ``QUESTION HOST PORT``. The answer is one byte, which
comes late if a fault says so. After the question "dial" and a `YES`, the connection leads to the node at that port.
"bound" reports the node's own port, and "disk" and "storage" come with each operation on those. "to" and "from" ask
whether bytes may pass between this node and that port through a third node, which a partition forbids as well.
"""

import contextlib
import errno
import mmap
import struct
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import trio

from swimring.errors import StorageError, StoreError, StoreFull
from swimring.identity import Address
from swimring.net import Binding, Datagrams, DirectoryStore, SocketNetwork
from swimring.storage import check_location
from swimring.storage.sqlite.storage import SqliteStorage
from swimring.testing.clusters.web_setup import LOOPBACK
from swimring.testing.world.runtime.host_answers import skewed_wall_clock

PORT: Final = struct.Struct("!H")
"""The head of a datagram: the port of its target on the way to the relay, and that of its source from there on."""
SKEW: Final = struct.Struct("d")
"""The content of the file with the skew of a wall clock, in seconds."""
# The answers of the relay: it works, it is refused or fails, it gets no response, the disk is full.
YES: Final = b"y"
NO: Final = b"n"
LOST: Final = b"l"
FULL: Final = b"f"
DIRECT: Final = b"d"
"""The answer for a port that belongs to no node of the cluster."""


class RelayedNetwork(SocketNetwork):
    """Real sockets that reach other nodes through the relay. A stream is a plain `trio.SocketStream`."""

    def __init__(self, host: str, port: int) -> None:
        """Be on the machine ``host`` of the relay at ``port``."""
        self._host = host
        self._relay = Address(LOOPBACK, port)

    async def ask(self, question: str, port: int = 0) -> bytes:
        """Return the answer of the relay; nothing if the test has ended."""
        try:
            answer, stream = await self._open(question, port)
        except OSError:
            return b""
        stream.socket.close()
        return answer

    async def _open(self, question: str, port: int) -> tuple[bytes, trio.SocketStream]:
        stream = await super().connect(self._relay)
        try:
            await stream.send_all(f"{question} {self._host} {port}\n".encode())
            return bytes(await stream.receive_some(1)), stream
        except trio.BrokenResourceError:
            return b"", stream
        except BaseException:
            stream.socket.close()
            raise

    async def reserve(self, address: Address) -> Binding:
        """Bind, and report the port to the relay."""
        binding = await super().reserve(address)
        try:
            await self.ask("bound", binding.address.port)
        except BaseException:
            binding.close()
            raise
        return replace(binding, datagrams=_RelayedDatagrams(binding.datagrams, self._relay))

    async def connect(self, address: Address) -> trio.SocketStream:
        """Dial through the relay. Behind a cut this hangs, as a handshake does."""
        if address.host == LOOPBACK:
            answer, stream = await self._open("dial", address.port)
            if answer == YES:
                return stream
            stream.socket.close()
            if answer == LOST:
                raise TimeoutError(errno.ETIMEDOUT, f"no answer from {address}")
            if answer != DIRECT:
                raise ConnectionRefusedError(errno.ECONNREFUSED, f"no process listens on {address}")
        return await super().connect(address)

    async def _wait_for_tunnel(self, address: Address, *, outbound: bool) -> None:
        await self.ask("to" if outbound else "from", address.port)


class _RelayedDatagrams(Datagrams):
    def __init__(self, socket: Datagrams, relay: Address) -> None:
        self._socket = socket
        self._relay = relay

    async def send(self, payload: bytes, to: Address) -> None:
        await self._socket.send(PORT.pack(to.port) + payload, self._relay)

    def reaches(self, to: Address) -> bool:
        return self._socket.reaches(to)

    async def receive(self) -> list[tuple[bytes, Address]]:
        return [
            (data[PORT.size :], Address(LOOPBACK, *PORT.unpack_from(data))) if sender == self._relay else (data, sender)
            for data, sender in await self._socket.receive()
        ]

    def close(self) -> None:
        self._socket.close()


class _RelayedStore(DirectoryStore):
    def __init__(self, path: Path, network: RelayedNetwork) -> None:
        super().__init__(path)
        self._network = network
        self._order = trio.StrictFIFOLock()

    async def _run[*Ts, T](self, name: str, operation: Callable[[*Ts], T], *args: *Ts) -> T:
        async with self._order:  # answers of the relay may overtake each other
            answer = await self._network.ask("disk")
            if answer == FULL and operation.__name__ in {"_write", "_append"}:
                raise StoreFull(name, "No space left on device (a fault of the test)")
            if answer not in {YES, FULL}:
                raise StoreError(name, "Input/output error (a fault of the test)")
            return await super()._run(name, operation, *args)


class _RelayedSqlite(SqliteStorage):
    """SQLite has no connection to disturb. So the relay is asked before each request, and before its answer."""

    limits_writes = False  # the relay may be silent

    def __init__(self, path: Path, cluster: str, network: RelayedNetwork) -> None:
        super().__init__(path, cluster=cluster)
        self._network = network

    async def _read[T](self, work: Callable[[], T]) -> T:
        return await self._carried(super()._read, work)

    async def _commit[T](self, work: Callable[[], T]) -> T:
        return await self._carried(super()._commit, work)

    async def _carried[T](self, run: Callable[[Callable[[], T]], Awaitable[T]], work: Callable[[], T]) -> T:
        answer = await self._network.ask("storage")
        if answer == NO:
            raise StorageError(self.name, "the connection was refused (a fault of the test)", maybe_executed=False)
        if answer == YES:
            result = await run(work)
            if await self._network.ask("storage") == YES:
                return result
        # A node cannot tell a lost request from a lost answer.
        raise StorageError(self.name, "the connection was lost (a fault of the test)", maybe_executed=True)


@contextlib.contextmanager
def relayed(settings: dict[str, Any], port: int, skew_file: str) -> Iterator[None]:
    """Change the arguments of `open_node` for the relay at ``port``, and skew the wall clock within the block."""
    network = settings["network"] = RelayedNetwork(settings["name"], port)
    if settings["state"] is not None:
        settings["state"] = _RelayedStore(Path(settings["state"]).expanduser(), network)
    if settings["storage"] is not None and isinstance(path := check_location(settings["storage"]), Path):
        settings["storage"] = _RelayedSqlite(path, settings["cluster"], network)
    with Path(skew_file).open("rb") as file:  # shared memory: a change is seen at once, also after a pause
        skew = mmap.mmap(file.fileno(), SKEW.size, access=mmap.ACCESS_READ)
    with skewed_wall_clock(lambda: SKEW.unpack(skew)[0]):
        yield
