"""One connection over a stream that the caller supplies: without pool, dialling or further attempts.

Nodes use a `Pool`, which does all that. This is for two programs that have a stream already: a pair of pipes, a tunnel,
a test.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from swimring.errors import Unreachable
from swimring.instrument import Instruments
from swimring.mux import GoAwayCode, Limits, Session
from swimring.rpc.connections.connection import Connection, ConnectionOwner
from swimring.rpc.workers.worker_pool import Workers, own_or_given_nursery

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable
    from contextlib import AbstractAsyncContextManager

    import trio

    from swimring.calls import OpenCallHandle, OutgoingCall
    from swimring.identity import NodeId
    from swimring.instrument import Instrument
    from swimring.mux import Secret
    from swimring.rpc.incoming.inbound_calls import Serve


class DirectPeer:
    """Calls to the other end of one stream, until the block of `open_connection` ends."""

    def __init__(self, connection: Connection) -> None:
        """Made by `open_connection`."""
        self._connection = connection

    def __repr__(self) -> str:
        return f"<DirectPeer {self._connection}>"

    @property
    def name(self) -> str:
        """The name that its hello gave."""
        return self._connection.peer_name

    async def request(self, call: OutgoingCall) -> object:
        """As `Peer.request`, once: `Unreachable` or `Draining` if the connection takes no more calls."""
        return await self._connection.outbound.request(call)

    async def cast(self, call: OutgoingCall) -> None:
        """As `Peer.cast`."""
        await self._connection.outbound.cast(call)

    def open(self, call: OutgoingCall) -> AbstractAsyncContextManager[OpenCallHandle]:
        """As `Peer.open`."""
        return self._connection.outbound.open(call)

    async def drain(self) -> None:
        """Take no more calls from the other side and wait until those in flight, of both sides, are over."""
        self._connection.go_away(GoAwayCode.DRAINING, "the other end is leaving")
        await self._connection.wait_idle()


@asynccontextmanager
async def open_connection(
    stream: trio.abc.Stream,
    *,
    me: NodeId,
    cluster: str,
    dialled: bool,
    serve: Serve,
    instruments: Iterable[Instrument] = (),
    limits: Limits | None = None,
    secret: Secret | None = None,
) -> AsyncIterator[DirectPeer]:
    """Connect to the other end of ``stream``, and close the stream at the end of the block.

    One of the two has ``dialled``, and speaks first. Calls of the other side are answered by ``serve``.

    Raises:
        Unreachable: no hello came of it; the text says why.
    """
    limits = limits or Limits()
    async with own_or_given_nursery(None) as nursery:
        session = Session(me=me, cluster=cluster, limits=limits, dialled=dialled, secret=secret)
        owner = ConnectionOwner(workers=Workers(nursery), instruments=Instruments(list(instruments)), serve=serve)
        connection = Connection(owner, session, stream, dialled=dialled)
        nursery.start_soon(connection.run)
        await connection.ready.wait()
        # The error is raised outside of the nursery, which would put it into a group.
        failure = None if connection.open else Unreachable(connection.reason)
        if failure is None:
            yield DirectPeer(connection)
    if failure is not None:
        raise failure
