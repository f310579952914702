"""A tunnel on the wire: the call ``swimring/tunnel`` with one byte stream. `Tunnel` is the dialler's end of it."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import trio

from swimring._internal.commands import NAMESPACE
from swimring.calls import OpenCallHandle, OutgoingCall, SessionStream
from swimring.errors import CallError, Unreachable
from swimring.identity import Address
from swimring.net import Network
from swimring.rpc.connections.connection import Connection
from swimring.swim import Member

STREAM: Final = "bytes"
CONNECTED: Final = b"+"
"""The first byte from the relay, when the target has accepted its dial. All later ones are the target's."""
CLOSES_WITHIN: Final = 1.0
"""Seconds after one direction of a tunnel has ended in which the last bytes may still pass."""


class Tunnel(trio.abc.Stream):
    """The bytes to and from the target.

    Its errors are those of a socket. An error of the carrier must reach no caller: its ``maybe_executed`` is about the
    call of the tunnel, and says nothing about the calls within.
    """

    def __init__(self, stream: SessionStream, *, relay: str, network: Network, address: Address) -> None:
        """Lead through ``relay`` to the target at ``address``."""
        self.relay: Final = relay
        self.has_answered = False
        """Whether a byte of the target has arrived."""
        self._stream = stream
        self._network = network
        self._address = address

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send to the target; wait while the relay has a window of bytes to pass on."""
        await self._network._wait_for_tunnel(self._address, outbound=True)  # noqa: SLF001 - for simulated faults
        with self._failing_as_socket():
            await self._stream.send(data)

    async def wait_send_all_might_not_block(self) -> None:
        """Return at once, which the interface allows."""
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the next bytes of the target; none at the end."""
        with self._failing_as_socket():
            data = await self._stream.receive(max_bytes)
        await self._network._wait_for_tunnel(self._address, outbound=False)  # noqa: SLF001 - for simulated faults
        self.has_answered = True
        return data

    async def aclose(self) -> None:
        """Send the end behind all that was sent."""
        await self._stream.aclose()

    @contextmanager
    def _failing_as_socket(self) -> Iterator[None]:
        try:
            yield
        except CallError as error:
            raise trio.BrokenResourceError(f"the tunnel through {self.relay} broke: {error.reason}") from None


@asynccontextmanager
async def open_tunnel(carrier: Connection, target: Member, network: Network) -> AsyncIterator[Tunnel]:
    """Ask the peer of ``carrier`` for a tunnel to ``target``.

    No scope around the block may have a deadline: it would travel to the relay, and end the tunnel there.

    Raises:
        CallError: the relay has refused, or has not reached the target.
    """
    fields = {"name": target.name, "generation": target.generation}
    request = OutgoingCall(NAMESPACE, "tunnel", None, fields, streams={STREAM: None})
    async with carrier.outbound.open(request) as call:
        stream = call.streams[STREAM]
        await _wait_connected(call, within=carrier.limits.dial_within)
        yield Tunnel(stream, relay=carrier.peer_name, network=network, address=target.address)
        # Leaving the block before the answer would cancel the call, and drop the bytes that are not passed on yet.
        stream.conclude()
        with trio.move_on_after(CLOSES_WITHIN):
            await call.wait_answered()


async def _wait_connected(call: OpenCallHandle, *, within: float) -> None:
    with trio.move_on_after(within):
        try:
            first = await call.streams[STREAM].receive(1)
        except CallError:
            first = b""
        if first == CONNECTED:
            return
        await call.result()  # raises the relay's reason, which says more than the end of its stream
    raise Unreachable("the relay has not connected in time")
