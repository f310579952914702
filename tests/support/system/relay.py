"""A relay for the TCP connections of a test, which records what it passes on and may interfere."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

import trio

from swimring.net import WrappedNetwork

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from swimring.identity import Address
    from swimring.net import Network

TLS, CALLS = b"\x16", b"\xf1"
"""The first bytes of TLS and of calls in plain text."""


class Relay:
    """Passes connections on to one address."""

    def __init__(self, network: Network, address: Address, target: Address) -> None:
        self.address, self.target = address, target
        self.beginnings: list[bytes] = []
        """The first byte of each connection."""
        self.passed = bytearray()
        self.breaks_tls = False
        self.damages_replies = False
        self.change_hello: Callable[[bytes], bytes] = lambda hello: hello
        self._network = network

    async def serve(self, near: trio.abc.Stream) -> None:
        with suppress(OSError, trio.BrokenResourceError):
            async with near:
                first = bytes(await near.receive_some())
                self.beginnings.append(first[:1])
                if self.breaks_tls and first[:1] == TLS:
                    return
                async with await self._network.connect(self.target) as far, trio.open_nursery() as nursery:
                    nursery.start_soon(self._copy, far, near, b"", nursery.cancel_scope)
                    await self._copy(near, far, first, nursery.cancel_scope)

    async def _copy(self, source: trio.abc.Stream, sink: trio.abc.Stream, data: bytes, both: trio.CancelScope) -> None:
        is_reply = not data  # the other direction begins with the bytes that `serve` has read
        with suppress(trio.BrokenResourceError):
            while data := data or bytes(await source.receive_some()):
                self.passed += data
                if is_reply and self.damages_replies:
                    data = data[:1] + b"??" + data[3:]  # the version in the header of a TLS record
                await sink.send_all(self.change_hello(data) if data[:1] == CALLS else data)
                data = b""
        both.cancel()


@asynccontextmanager
async def open_relay(network: Network, listen: Address, target: Address) -> AsyncIterator[Relay]:
    binding = await network.bind(listen)
    relay = Relay(network, binding.address, target)

    async def accept() -> None:
        while True:
            stream, _ = await binding.listener.accept()
            nursery.start_soon(relay.serve, stream)

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            yield relay
            nursery.cancel_scope.cancel()
    finally:
        binding.close()


class ThroughRelay(WrappedNetwork):
    """A network whose connections all go to a relay."""

    def __init__(self, network: Network, relay: Relay) -> None:
        super().__init__(network)
        self._relay = relay

    async def connect(self, _address: Address) -> trio.abc.Stream:
        return await self._network.connect(self._relay.address)
