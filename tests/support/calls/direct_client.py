"""A client that reaches only one node of a simulated cluster, and sends frames of its own choice."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from swimring.codec import unpack
from swimring.identity import Address, NodeId
from swimring.mux import CallHeader, Event, FailureArrived, Limits, Phase, ReplyArrived, Session, decode_failure
from tests.support.simulation.simulated_nodes import PORT

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    import trio

    from swimring.testing import SimulatedNetwork


class Outsider:
    """A client that reaches one node only, and says byte for byte what it wants."""

    def __init__(self, session: Session, stream: trio.abc.Stream) -> None:
        self.session = session
        self.stream = stream
        self.events: list[Event] = []

    async def flush(self) -> None:
        await self.stream.send_all(self.session.bytes_to_send())

    async def hear(self) -> None:
        data = await self.stream.receive_some(65_536)
        assert data, "the node has hung up"
        self.events += self.session.receive(bytes(data))

    async def ask(self, header: CallHeader, body: bytes) -> object:
        """The value, or the error raised."""
        call_id = self.session.request(replace(header, forward=True), body)
        await self.flush()
        while True:
            for event in self.events:
                match event:
                    case ReplyArrived(call_id=answered, body=value) if answered == call_id:
                        return unpack(value)
                    case FailureArrived(call_id=answered, body=record) if answered == call_id:
                        raise decode_failure(record)
            await self.hear()


@asynccontextmanager
async def outsider_at(network: SimulatedNetwork, node: str) -> AsyncIterator[Outsider]:
    session = Session(me=NodeId("outsider", 0), cluster=None, limits=Limits(), dialled=True, client=True)
    async with await network.at("outside").connect(Address(node, PORT)) as stream:
        outsider = Outsider(session, stream)
        await outsider.flush()
        while session.phase is not Phase.OPEN:
            await outsider.hear()
        yield outsider
