"""The dialler's side of tunnels: from a dial that is stuck to a connection through a relay, and back.

    phase        task                   ends when
    watching     `_watch`               the dial has succeeded, or no caller dials any more
    searching    `_search`              a few relays are asked, each by a task of its own
    handshake    `_shake_hands`         the hello of the target has arrived, or another relay takes over
    relaying     `_supervise`           the direct link works again, the relay leaves, or this node does

Invariant: at most one handshake through a tunnel runs for a target. Two could end in another order on each side, and
each side would then give up the connection that the other keeps.
"""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio

from swimring._internal.clean_tasks import start_clean
from swimring._internal.log_throttle import LogThrottle
from swimring.errors import SwimringError
from swimring.identity import Address, NodeId
from swimring.mux import Limits, RefusalCode
from swimring.net import Network
from swimring.rpc.connections.connection import Connection
from swimring.rpc.pool.dial import Dial
from swimring.swim import Member, Status

from .link_history import LinkHistory
from .tunnel import Tunnel, open_tunnel

DETOUR_AFTER: Final = 1.0
"""Seconds from the beginning of a dial to the search for a relay, and between two searches."""
NEXT_RELAY_AFTER: Final = 0.25
"""Seconds after which the next way is tried beside the earlier ones, as in RFC 8305."""
RETRY_EVERY: Final = 10.0
"""Seconds between two direct dials of a member that is connected through a relay."""
SEARCHES_AT_ONCE: Final = 16
_GIVES_WAY_AFTER: Final = 1.0
"""Seconds after which a handshake without a byte of the target yields to one through another relay."""
_KNOCK_EVERY: Final = 2.0
"""Seconds between two knocks. A knock opens a TCP connection to the target and hangs up, to test the direct link."""
_KNOCK_WITHIN: Final = 1.0
_DRAIN_TICK: Final = 0.05
_LOG_EVERY: Final = 60.0

_log = logging.getLogger("swimring.rpc")


class _Pool(Protocol):
    """The part of `Pool` that detours use. Its module imports this one."""

    @property
    def me(self) -> NodeId: ...
    @property
    def member(self) -> Callable[[str], Member | None]: ...
    @property
    def draining(self) -> trio.Event: ...
    @property
    def connections(self) -> tuple[Connection, ...]: ...
    def current(self, name: str, generation: int) -> Connection | None: ...
    async def connect(self, name: str, address: Address, generation: int) -> Connection: ...
    def dial_again(self, member: Member) -> None: ...
    async def connection_over(self, tunnel: Tunnel, member: Member, *, insists_on_tls: bool) -> Connection: ...


@dataclass(slots=True)
class _Search:
    """The search for a relay to one member. It outlasts single dials, which fail at once if a firewall rejects."""

    dial: Dial
    """The latest dial for which a caller has waited."""
    asked_at: dict[str, float] = field(default_factory=dict)
    """When each relay was asked last."""


@dataclass(slots=True)
class _Handshake:
    tunnel: Tunnel
    began: float
    scope: trio.CancelScope
    """Cancels the handshake together with its connection."""
    ended: trio.Event

    @property
    def is_stalled(self) -> bool:
        """Whether the relay seems to connect to the target and to get no bytes through."""
        return not self.tunnel.has_answered and trio.current_time() >= self.began + _GIVES_WAY_AFTER


class Detours:
    """The tunnels that one pool has opened: at most `Limits.tunnels`, counting those that it only asks for."""

    def __init__(
        self,
        pool: _Pool,
        *,
        network: Network,
        nursery: trio.Nursery,
        limits: Limits,
        find_relays: Callable[[Member], Awaitable[list[Member]]] | None,
    ) -> None:
        """``find_relays`` returns members that may reach a member, the best first; none if it does not answer them."""
        self.history: Final = LinkHistory()
        self._pool = pool
        self._network = network
        self._nursery = nursery
        self._limits = limits
        self._find_relays = find_relays
        self._searches: dict[str, _Search] = {}
        self._probing = trio.Semaphore(SEARCHES_AT_ONCE)
        self._handshakes: dict[str, _Handshake] = {}
        self._carried: Counter[Connection] = Counter()
        """The number of this node's tunnels in each carrier."""
        self._warnings = LogThrottle(_LOG_EVERY)

    # ----------------------------------------------------------------------------------------------------- watching

    def watch(self, name: str, dial: Dial) -> None:
        """Search for a relay to ``name`` if ``dial`` gets stuck, and again as long as callers dial in vain."""
        if self._find_relays is None or self._limits.tunnels == 0:
            return
        if name in self._searches:
            self._searches[name].dial = dial
        else:
            self._searches[name] = _Search(dial)
            start_clean(self._nursery, self._watch, name, name=f"swimring detour to {name}")

    async def _watch(self, name: str) -> None:
        """Search for a relay whenever the latest dial to ``name`` is stuck. End when no further dial has followed."""
        search = self._searches[name]
        is_stuck = False
        while True:
            dial = search.dial
            if is_stuck:  # a further dial gets no time of its own
                await trio.sleep(DETOUR_AFTER)
            else:
                await self._give_chance(name, dial)
            is_stuck = dial.may_be_blocked  # it has not ended, or has failed without an answer
            if is_stuck:
                await self._search(name, search)
            if search.dial is dial and dial.settled.is_set():
                del self._searches[name]
                return

    async def _give_chance(self, name: str, dial: Dial) -> None:
        """Wait while ``dial`` may yet succeed, or until it ends in a way that no relay would change."""
        await dial.admitted.wait()
        began = trio.current_time()
        with trio.move_on_at(began + DETOUR_AFTER):
            await dial.settled.wait()
        # A slow handshake means a busy peer, which a second one would not help. But if a connection has just been lost,
        # the link is the likelier cause, and its calls have waited long enough.
        member = self._pool.member(name)
        has_just_broken = member is not None and self.history.has_just_broken(member.id, now=began)
        if dial.has_socket and not has_just_broken:
            with trio.move_on_at(began + self._limits.hello_within):
                await dial.settled.wait()
        if dial.may_be_blocked:
            await trio.sleep_until(began + DETOUR_AFTER)  # if the peer has crashed, gossip confirms that meanwhile

    # ---------------------------------------------------------------------------------------------------- searching

    async def _search(self, name: str, search: _Search) -> None:
        """Ask the members that can reach ``name`` for a tunnel, one after the other, until there is a connection."""
        target = self._pool.member(name)
        if target is None:
            return
        relays = await self._probe_through_others(target)
        if not relays or not self._wants_relay(target):
            return
        # The target answers probes through others, so it is alive. The last dial may have failed only because the
        # target was restarting, so a new direct dial gets a head start.
        self._pool.dial_again(target)
        if not (search.dial.has_socket or search.dial.settled.is_set()):
            start_clean(self._nursery, self._restart_if_healed, search.dial, target, name=f"swimring knock at {name}")
        for relay in relays:
            now = trio.current_time()
            if now < search.asked_at.get(relay.name, -math.inf) + self._limits.dial_within:
                continue  # it may still be dialling
            await trio.sleep(NEXT_RELAY_AFTER)
            if not self._wants_relay(target):
                return
            search.asked_at[relay.name] = now
            start_clean(self._nursery, self._try_relay, target, relay, name=f"swimring tunnel to {name}")

    async def _restart_if_healed(self, dial: Dial, target: Member) -> None:
        """Restart ``dial`` if the link works again. Its next SYN may be seconds away, and a tunnel would win."""
        with trio.move_on_after(NEXT_RELAY_AFTER):
            if await self._accepts_knock(target):
                dial.restart()

    async def _probe_through_others(self, target: Member) -> list[Member]:
        """Return the members that get an answer when they probe ``target``; none if no relay is needed any more."""
        assert self._find_relays is not None
        if not (self._wants_relay(target) and await self._is_tunnel_allowed(target)):
            return []
        async with self._probing:
            return await self._find_relays(target) if self._wants_relay(target) else []

    async def _is_tunnel_allowed(self, target: Member) -> bool:
        """Return False while a simulated partition separates the two nodes, which also cuts their tunnels."""
        with trio.move_on_after(DETOUR_AFTER):
            await self._network._wait_for_tunnel(target.address, outbound=True)  # noqa: SLF001 - not for programs
            await self._network._wait_for_tunnel(target.address, outbound=False)  # noqa: SLF001
            return True
        return False

    def _wants_relay(self, target: Member) -> bool:
        """Return whether ``target`` lacks a connection, and no handshake is about to bring one."""
        handshake = self._handshakes.get(target.name)
        return self._lacks_connection(target) and (handshake is None or not handshake.tunnel.has_answered)

    def _lacks_connection(self, target: Member) -> bool:
        member = self._pool.member(target.name)
        is_alive = member is not None and member.id == target.id and member.status is Status.ALIVE
        return is_alive and self._pool.current(target.name, target.generation) is None

    async def _try_relay(self, target: Member, relay: Member) -> None:
        """Hold a tunnel through ``relay`` until it ends. Each failure only means that another relay has to do."""
        try:
            carrier = await self._pool.connect(relay.name, relay.address, relay.generation)
            refusal = await self._hold_tunnel(carrier, target, insists_on_tls=False)
            # The target demands TLS, although its member record does not announce that.
            if refusal == RefusalCode.PLAIN:
                await self._hold_tunnel(carrier, target, insists_on_tls=True)
        except (SwimringError, OSError) as error:
            _log.debug("%s is no relay to %s: %s", relay.name, target.name, error)

    async def _hold_tunnel(self, carrier: Connection, target: Member, *, insists_on_tls: bool) -> int | None:
        """Run a connection in a new tunnel until it ends. Return the code with which a hello was refused, if any."""
        if carrier.is_tunnelled or not self._lacks_connection(target):
            return None
        if self._carried.total() >= self._limits.tunnels:
            _log.debug("no tunnel to %s: this node has as many as its limits.tunnels allows", target.name)
            return None
        refusal = None
        with self._counted(carrier):
            async with open_tunnel(carrier, target, self._network) as tunnel:
                await self._wait_for_turn(target.name)
                if not self._lacks_connection(target):
                    return None
                with self._shake_hands(target.name, tunnel) as handshake:
                    connection = await self._pool.connection_over(tunnel, target, insists_on_tls=insists_on_tls)
                    await self._run(connection, target, carrier, handshake)
                    refusal = connection.refusal
        return refusal

    @contextmanager
    def _counted(self, carrier: Connection) -> Iterator[None]:
        self._carried[carrier] += 1
        try:
            yield
        finally:
            self._carried -= Counter([carrier])  # this drops a count of 0

    # ---------------------------------------------------------------------------------------------------- handshake

    async def _wait_for_turn(self, name: str) -> None:
        """Wait until no handshake with ``name`` runs. End one that is stalled, or it would hold up all for 5 s."""
        while (running := self._handshakes.get(name)) is not None:
            with trio.move_on_at(running.began + _GIVES_WAY_AFTER):
                await running.ended.wait()
            if running.is_stalled:
                running.scope.cancel()
            await running.ended.wait()

    @contextmanager
    def _shake_hands(self, name: str, tunnel: Tunnel) -> Iterator[_Handshake]:
        """Register the one handshake with ``name`` that may run, until `_end_handshake` or the end of the block."""
        handshake = _Handshake(tunnel, trio.current_time(), trio.CancelScope(), trio.Event())
        self._handshakes[name] = handshake
        try:
            with handshake.scope:
                yield handshake
        finally:
            self._end_handshake(name, handshake)

    def _end_handshake(self, name: str, handshake: _Handshake) -> None:
        if not handshake.ended.is_set():
            handshake.ended.set()
            del self._handshakes[name]

    async def _run(self, connection: Connection, target: Member, carrier: Connection, handshake: _Handshake) -> None:
        async def supervise_when_ready() -> None:
            await connection.ready.wait()
            self._end_handshake(target.name, handshake)
            if connection.usable:  # else the hello was refused, or another connection is preferred
                await self._supervise(connection, target, carrier)
            elif connection.open:
                await self._end_with_drain(connection)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervise_when_ready, name=f"swimring return to {target.name}")
            await connection.run()
            nursery.cancel_scope.cancel()

    # ----------------------------------------------------------------------------------------------------- relaying

    async def _supervise(self, connection: Connection, target: Member, carrier: Connection) -> None:
        if self._warnings.admit(trio.current_time(), target.name):
            _log.warning(
                "%s cannot connect to %s at %s, so their calls pass through %s. Check the firewalls and routes",
                self._pool.me.name,
                target.name,
                target.address,
                carrier.peer_name,
                extra={"event": "connection.relayed", "peer": target.name},
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._return_to_direct_link, connection, target)
            nursery.start_soon(self._end_with_drain, connection)
            await carrier.peer_went_away.wait()
            connection.end_idle()  # calls in flight are answered, and the next one finds another relay

    async def _return_to_direct_link(self, connection: Connection, target: Member) -> None:
        """Dial directly until that succeeds. Open calls and streams then end in the tunnel: a cut would fail them."""
        # A link that has broken several times has to work for that many seconds before calls return to it.
        steady_for = self.history.steady_for(target.id, now=trio.current_time())
        while True:
            if steady_for:
                await self._wait_steady(connection, target, steady_for)
            else:
                await trio.sleep(RETRY_EVERY)
            if not connection.usable or self._pool.draining.is_set():
                return
            self._pool.dial_again(target)

    async def _wait_steady(self, connection: Connection, target: Member, seconds: float) -> None:
        """Wait until the port of ``target`` has accepted every knock for ``seconds``, or the tunnel takes no calls."""
        knocks_in_a_row = 0
        while connection.usable:
            next_knock = trio.current_time() + _KNOCK_EVERY
            knocks_in_a_row = knocks_in_a_row + 1 if await self._accepts_knock(target) else 0
            if knocks_in_a_row > seconds / _KNOCK_EVERY:
                return
            await trio.sleep_until(next_knock)

    async def _accepts_knock(self, target: Member) -> bool:
        with trio.move_on_after(_KNOCK_WITHIN):
            try:
                await self._network.knock(target.address)
            except OSError:
                return False
            return True
        return False

    async def _end_with_drain(self, connection: Connection) -> None:
        """Close the connection in a tunnel when this node is leaving, and all its other calls have ended.

        A leaving node waits for its open calls, and to its carrier a tunnel is a call that never ends. But the tunnel
        has to stay while any other call is open, because that call's handler may need it. This method polls, since an
        event for "only tunnels are left" would cost every call time.
        """
        await self._pool.draining.wait()
        await connection.wait_idle()
        await trio.sleep(_DRAIN_TICK)  # calls that have crossed a GOAWAY arrive meanwhile
        while any(map(self._has_other_work, self._pool.connections)):  # noqa: ASYNC110 - see above
            await trio.sleep(_DRAIN_TICK)
        connection.close("this node is closing")

    def _has_other_work(self, connection: Connection) -> bool:
        # Each tunnel is one call with one stream in its carrier.
        tunnels = self._carried[connection]
        return connection.session.open_calls > tunnels or connection.session.open_streams > tunnels
