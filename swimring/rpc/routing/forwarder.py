"""Decides what a node does with a call for a key that it does not own: redirect the caller, or forward the call.

This happens while the caller's ring is out of date, and all the time for a client that can reach only one node.

    `refuse_unless_owner`   the default. Its error `Moved` names the owner, and the caller tries there
    `Forwarding`            if the caller has asked for it: this node calls the owner, and passes the answer back

Each node that a call passes counts as a *hop*, and `MAX_HOPS` ends a circle among nodes whose rings disagree. Of a
forwarded call only the routing header is read and changed. The body and the answer pass as they are.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace

import trio

from swimring.calls import ActiveSpan, ForwardedReply, NodeSelection
from swimring.calls.balancing.node_selection import Rotations
from swimring.errors import ConnectionLost, Moved, NotOwner
from swimring.identity import Key
from swimring.instrument import Instrument, Instruments
from swimring.mux import CallHeader, decode_failure
from swimring.policies import MAX_HOPS
from swimring.rpc.incoming.inbound_calls import IncomingCall, handler_span
from swimring.rpc.incoming.load_shedding import DIRECT
from swimring.rpc.pool.connection_pool import Peer, Pool
from swimring.rpc.workers.event_loop import TRIO
from swimring.swim import Member, records_to_wire
from swimring.tracing import Trace, enter_trace
lazy from swimring.placement import Rebalancer


def refuse_unless_owner(view: Rebalancer, me: str, header: CallHeader | IncomingCall) -> None:
    """Check before a call is handled that this node owns its key, as far as it can tell.

    Three kinds of calls pass: without a key, addressed to this node by name (`DIRECT`), and for a service that no
    member offers. For the last the handlers decide.

    Raises:
        Moved: another member owns the key. The error carries its record, and that of this node.
        NotOwner: the same, after so many nodes that the caller should wait for the rings to settle.
    """
    if header.key is None or header.hops == DIRECT:
        return
    owner, _version = view.locate(header.ns, header.key)
    if (owner is not None and owner.name == me) or not view.offering(header.ns):
        return
    instead = f"{owner.name} does" if owner else "no member takes keys"
    text = f"{me} does not own this key of {header.ns!r}: {instead}"
    if header.hops >= MAX_HOPS:
        raise NotOwner(f"{text}; {header.hops} nodes were asked before", key=header.key, owner=me)
    mine = view.member(me)
    records = tuple(records_to_wire(member for member in (owner, mine) if member is not None))
    raise Moved(text, records=records, key=header.key, owner=me)


class Forwarding:
    """Hands calls on to the owners of their keys."""

    def __init__(
        self,
        *,
        me: str,
        view: Rebalancer,
        pool: Callable[[], Pool | None],
        wait_for_caller: Callable[[IncomingCall], Awaitable[None]],
        age_if_paused: Callable[[IncomingCall], float | None],
        instruments: Instruments | None = None,
        load_control: bool = True,
    ) -> None:
        """Use the connections of ``pool``. While there is no pool, no call is handed on.

        ``wait_for_caller`` holds a call that has lain through a pause of this process, until it is known that its
        client has not repeated it through another node.
        """
        self._wait_for_caller = wait_for_caller
        self._age_if_paused = age_if_paused
        self._me = me
        self._view = view
        self._pool = pool
        self._instruments = instruments or Instruments()
        self._behind_dials: dict[tuple[str, str, Key | None], trio.StrictFIFOLock] = {}
        """By sender, service and key: the queue behind a cast that waits for a dial."""
        self._rotations = Rotations(0)
        self._selection = NodeSelection(clock=TRIO.now, instruments=self._instruments, by_cost=load_control)

    async def forward(self, incoming: IncomingCall) -> ForwardedReply | None:
        """Hand a call on and wait for its answer; return None if this node has to handle or refuse it.

        Deadline, cancellation and loss of the connection end the call on the other node as well.

        Raises:
            CallError: the other node did not answer. ``maybe_executed`` says whether it may have run the handler.
        """
        header = incoming.header
        self._view.catch_up()  # the published target may be dead
        target = self._target(header)
        pool = self._pool()
        if target is None or pool is None:
            return None
        self._instruments.notify(Instrument.call_forwarded, header.ns, header.cmd, header.key, target.name)
        if header.key is not None or incoming.cast:
            return await self._hand_on(pool, target, incoming)
        # Without a key this node has chosen the target, so its load balancer has to learn how the call went.
        measure = self._selection.begin_attempt(header.ns, target.id)
        try:
            reply = await self._hand_on(pool, target, incoming)
            failure = decode_failure(reply.body) if reply.failed else None
        except BaseException as error:
            # The caller's cancellation for its time-out may arrive a little before the deadline passes here. With the
            # present as the deadline, it counts as a time-out all the same.
            measure(error, TRIO.now() if incoming.has_timed_out else incoming.deadline)
            raise
        measure(failure, incoming.deadline)
        return reply

    def _hand_on(self, pool: Pool, target: Member, incoming: IncomingCall) -> Awaitable[ForwardedReply]:
        if self._instruments.traced and self._begin_span(incoming):
            return self._forward_as_attempt(pool, target, incoming)
        return self._send(pool, target, incoming, incoming.header.traceparent)

    def _begin_span(self, incoming: IncomingCall) -> bool:
        """Report that the call is handled here, by handing it on; return whether an observer follows it."""
        if incoming.header.traceparent is not None:
            enter_trace(Trace.read(incoming.header.traceparent))
        me = self._view.member(self._me)
        span = handler_span(incoming, me.address if me else None)
        if self._instruments.begin(span):
            incoming.span = span
        return incoming.span is not None

    async def _forward_as_attempt(self, pool: Pool, target: Member, incoming: IncomingCall) -> ForwardedReply:
        handler = incoming.span
        assert handler is not None
        self._instruments.notify(Instrument.span_event, handler, "forwarded", target.name)
        forwarding = ActiveSpan(self._instruments, handler, TRIO)
        with forwarding.attempt(target.name, handler.attempt, target.address) as attempt:
            return await self._send(pool, target, incoming, attempt.traceparent(incoming.header.traceparent))

    async def _send(
        self, pool: Pool, target: Member, incoming: IncomingCall, traceparent: str | None
    ) -> ForwardedReply:
        origin = incoming.peer, incoming.ns, incoming.key
        is_ordered = incoming.cast and incoming.key is not None
        if origin in self._behind_dials or (is_ordered and pool.current(target.name, target.generation) is None):
            peer = await self._reach_in_order(pool, target, origin)
        else:
            peer = await pool.peer(target.name, target.address, target.generation)
        await self._wait_for_caller(incoming)  # behind the dial, during which this process may pause as well
        waited = self._age_if_paused(incoming) or TRIO.now() - incoming.arrived
        return await _forward(pool, peer, target, incoming, traceparent, waited=waited)

    async def _reach_in_order(self, pool: Pool, target: Member, origin: tuple[str, str, Key | None]) -> Peer:
        """Return the peer after the earlier casts of ``origin`` have got it. A dial wakes its tasks in any order."""
        queue = self._behind_dials.setdefault(origin, trio.StrictFIFOLock())
        try:
            async with queue:
                return await pool.peer(target.name, target.address, target.generation)
        finally:
            if not queue.locked() and self._behind_dials.get(origin) is queue:
                del self._behind_dials[origin]

    def _target(self, header: CallHeader) -> Member | None:
        """Return the member to forward to, or None. For a call without a key, it is one that offers the service."""
        if header.hops >= MAX_HOPS or header.streams:
            return None
        if header.key is not None:
            owner = self._view.owner(header.ns, header.key)
            return None if owner is None or owner.name == self._me else owner
        offering = self._view.offering(header.ns)
        if not offering or any(member.name == self._me for member in offering):
            return None
        me = self._view.member(self._me)
        zone = "" if me is None else me.metadata.zone
        rotation = self._rotations[header.ns, header.cmd]
        self._rotations[header.ns, header.cmd] = rotation + 1
        weights = self._view.snapshot.weights.get(header.ns)
        # `order` returns the members, the best first, and a remark on that choice.
        return self._selection.order(header.ns, offering, rotation=rotation, zone=zone, weights=weights)[0][0]


async def _forward(
    pool: Pool, peer: Peer, target: Member, incoming: IncomingCall, traceparent: str | None, *, waited: float
) -> ForwardedReply:
    hops = incoming.header.hops + 1
    onward = replace(incoming.header, hops=hops, traceparent=traceparent, input_note=incoming.input_note)
    if pool.credentials.access is not None and incoming.caller == pool.credentials.access.me:
        # With an access file, which says what each identity may call, the owner may belong to another team, and would
        # refuse a call with the flag `forward`. So that flag is cleared. But in a call without it, the owner reads
        # `idempotent` as a request to check that its handler is safe to repeat. That is wanted only if a call with an
        # id (`once`) is being repeated, which its `age` shows.
        is_repetition = onward.once is not None and onward.once.age is not None
        onward = replace(onward, forward=False, idempotent=onward.idempotent and is_repetition)
    if onward.once is not None and onward.once.age is not None:  # the time since its first attempt has grown here
        onward = replace(onward, once=replace(onward.once, age=onward.once.age + waited))
    try:
        return await peer.forward(onward, incoming.body)
    except ConnectionLost as error:
        # The caller counts the nodes that die while they run its call. It may be unable to reach this one, so the error
        # tells it whether the target has died.
        if incoming.header.idempotent and error.lost_node is None:
            died = await pool.has_died(target.id)
            error.lost_node = target.name, target.generation, died
        raise
