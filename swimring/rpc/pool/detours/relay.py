"""The relay's side of tunnels: who gets one, and the copying of its bytes.

Invariant: a relay is no open proxy. It dials only the advertised TCP address of an active member, only for another
active member, and passes on only bytes that begin as calls do.

It stores nothing itself. Each direction of a tunnel buffers at most the flow-control window of its stream and one read
of 64 KiB. So a target that does not read stops the dialler, and the other way round.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from swimring.calls import SessionStream
from swimring.errors import CallError, InvalidRequest, Overloaded, Unreachable
from swimring.identity import NodeId
from swimring.mux import CLIENT, MAGIC, Limits
from swimring.net import Network
from swimring.rpc.connections.connection import Connection
from swimring.swim import Member

from .tunnel import CLOSES_WITHIN, CONNECTED

LAST_CALLS_WITHIN: Final = 1.0
"""Seconds for which a leaving relay keeps its tunnels at least."""
LAST_CALLS_AT_MOST: Final = 30.0
"""The same at most. A relay cannot tell a call from a subscription that never ends."""
_TLS_HANDSHAKE: Final = 0x16
_FIRST_BYTES: Final = frozenset({MAGIC, _TLS_HANDSHAKE})
"""A connection for calls begins with one of these: swimring's own first byte, or that of a TLS handshake."""
_PIECE: Final = 64 * 1024
_BROKEN: Final = (OSError, CallError, trio.BrokenResourceError, trio.ClosedResourceError)


class Relay:
    """The tunnels that one node serves for other members."""

    def __init__(
        self,
        *,
        me: str,
        network: Network,
        limits: Limits,
        member: Callable[[str], Member | None],
        probe: Callable[[str], None],
    ) -> None:
        """``member`` returns the record of a name. ``probe`` gets the name of a target that may have died."""
        self._me = me
        self._network = network
        self._limits = limits
        self._member = member
        self._probe = probe
        self._tunnels: dict[trio.CancelScope, None] = {}  # an ordered set
        self._is_draining = False

    def __len__(self) -> int:
        return len(self._tunnels)

    def drain(self) -> None:
        """Take no more tunnels, and end the open ones soon. Most diallers end theirs earlier, at this node's GOAWAY.

        The node calls this only after it has handed its keys over. To receive those keys, the two ends of a tunnel may
        need to reach each other. The tunnels end before the surrounding scope, which ``drain_within`` bounds.
        """
        self._is_draining = True
        left = trio.current_effective_deadline() - trio.current_time() - CLOSES_WITHIN
        grace = min(max(left, LAST_CALLS_WITHIN), LAST_CALLS_AT_MOST)
        for scope in self._tunnels:
            _end_within(scope, grace)

    async def serve(self, carrier: Connection | None, stream: SessionStream, name: str, generation: int) -> None:
        """Connect ``stream`` to the port of that member, until either side ends. A node's own call has no ``carrier``.

        Raises:
            InvalidRequest: the caller may not have this tunnel.
            Overloaded: this node takes no more tunnels.
            Unreachable: the target has not accepted the dial.
        """
        target = self._checked_target(self._checked_dialler(carrier), name, generation)
        if self._is_draining:
            raise Overloaded(f"{self._me} is leaving, and takes no more tunnels")
        if len(self._tunnels) >= self._limits.tunnels:
            raise Overloaded(f"{self._me} relays {len(self._tunnels)} tunnels, as many as its limits.tunnels allows")
        with trio.CancelScope() as scope:
            self._tunnels[scope] = None
            try:
                async with await self._dial(target) as socket, trio.open_nursery() as nursery:
                    nursery.start_soon(_copy_to_target, stream, socket, scope, name=f"swimring relay to {name}")
                    await _copy_from_target(socket, stream, scope)
                    has_dialler_ended = stream.at_end or stream.broken
                    if not has_dialler_ended:
                        self._probe(name)  # only this node can see whether the port is closed
            finally:
                del self._tunnels[scope]

    def _checked_dialler(self, carrier: Connection | None) -> NodeId:
        """Return the member that asks for a tunnel; raises `InvalidRequest`."""
        if carrier is None or (hello := carrier.session.peer) is None:
            raise InvalidRequest("only another member gets a tunnel")
        # A guest has been admitted by its certificate alone, without the cluster's secret.
        is_guest = carrier.rights is not None and carrier.rights.is_guest
        if is_guest or CLIENT in hello.features or self._active(hello.node.name, hello.node.generation) is None:
            raise InvalidRequest("only another member gets a tunnel")
        if carrier.is_tunnelled:
            raise InvalidRequest("a tunnel needs a direct connection to its relay")
        return hello.node

    def _checked_target(self, dialler: NodeId, name: str, generation: int) -> Member:
        """Return the member to dial; raises `InvalidRequest`."""
        target = self._active(name, generation)
        if target is None:
            raise InvalidRequest(f"{name:.100} is no active member in that generation")
        if name in {self._me, dialler.name}:
            raise InvalidRequest("a tunnel leads to a third member")
        if target.address.path is not None:  # its listener would take the dialler for the user of this process
            raise InvalidRequest("a tunnel leads to no Unix socket")
        return target

    def _active(self, name: str, generation: int) -> Member | None:
        member = self._member(name)
        if member is None or member.generation != generation or not member.status.active:
            return None
        return member

    async def _dial(self, target: Member) -> trio.abc.Stream:
        try:
            with trio.move_on_after(self._limits.dial_within):
                return await self._network.connect(target.address)
        except OSError as error:
            self._probe(target.name)
            raise Unreachable(f"{self._me} cannot connect to {target.name}: {error}") from error
        raise Unreachable(f"{self._me} cannot connect to {target.name}: no answer in time")


async def _copy_to_target(stream: SessionStream, socket: trio.abc.Stream, scope: trio.CancelScope) -> None:
    with suppress(*_BROKEN):
        data = await stream.receive(_PIECE)
        if data and data[0] in _FIRST_BYTES:
            while data:
                await socket.send_all(data)
                data = await stream.receive(_PIECE)
    _end_within(scope, CLOSES_WITHIN)
    if isinstance(socket, trio.abc.HalfCloseableStream):
        with suppress(*_BROKEN):
            await socket.send_eof()


async def _copy_from_target(socket: trio.abc.Stream, stream: SessionStream, scope: trio.CancelScope) -> None:
    with suppress(*_BROKEN):
        await stream.send(CONNECTED)  # tells the dialler that the target has accepted; all further bytes are its own
        while data := await socket.receive_some(_PIECE):
            await stream.send(data)
    _end_within(scope, CLOSES_WITHIN)
    with suppress(*_BROKEN):
        await stream.send_eof()


def _end_within(scope: trio.CancelScope, seconds: float) -> None:
    scope.deadline = min(scope.deadline, trio.current_time() + seconds)
