"""*Request batching*: the calls of one task to many keys, in one frame for each owner, and without a task for each.

Invariant: a batch is only the first attempt of ordinary calls. Each has its own id on the connection and its own
answer, so none waits for another. A call that needs more than its value *goes on alone*, in a task, on the path of
every call.

    caller                                   owner
    BATCH of a, b and c -------------------> three calls, as from three REQUEST frames
                        <------------------- REPLY of a     `Batch.end`
                        <------------------- `Moved` for c  `Batch.resume`: its second attempt, with the same id
    the time limit of b is over              b still waits for its turn
    CANCEL of b ---------------------------> `Batch.resume`: it raises the time-out
"""

# ruff: noqa: SLF001 - a batch is a part of its router

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from swimring.calls.connections.call_connection import OutboundCalls
from swimring.calls.one_call.outgoing_call import OutgoingCall
from swimring.calls.tasks.call_scopes import CallScopes
from swimring.errors import LocalProtocolError, NodeClosed
from swimring.tracing import current_context

from .call_router import CallRouter
from .routes import RequestTarget, Target


def send_batches(
    router: CallRouter, calls: Iterable[OutgoingCall], *, once: bool, on_answer: Callable[[OutgoingCall], None]
) -> None:
    """Send those ``calls`` that need not wait for a connection, capacity or a budget. They get their ``batch``.

    The calls differ only in their keys and fields, and have no streams and no ids. With ``once`` each gets an id.
    """
    routes = router.routes
    control = routes.control
    by_node: dict[RequestTarget, tuple[Target, str, list[OutgoingCall]]] = {}
    now = router.event_loop.now()
    with suppress(NodeClosed):  # each call raises it when it goes alone
        for call in calls:
            if type(call.key) not in {str, bytes}:
                continue
            call.own_deadline = now + call.within
            node, owner, version = routes.connected_owner(call)
            if node is None or owner is None or (control.is_alert and control.restrains(call, owner.id)):
                continue
            if node not in by_node:
                by_node[node] = owner, version, []
            by_node[node][2].append(call)
    for node, (owner, version, of_node) in by_node.items():
        if (outbound := routes.open_calls_of(node)) is not None:
            Batch(router, outbound, owner, version, on_answer).send(of_node, once=once)


class Batch:
    """The first attempt of calls to one owner. `end` or `resume` has to follow for each that was sent."""

    def __init__(
        self,
        router: CallRouter,
        outbound: OutboundCalls,
        owner: Target,
        version: str,
        on_answer: Callable[[OutgoingCall], None],
    ) -> None:
        """Begin in the current task, whose cancel scopes give the calls their deadline."""
        self._router = router
        self._outbound = outbound
        self.owner = owner
        self.version = version
        self.on_answer = on_answer
        self.began = router.event_loop.now()
        self.scopes = CallScopes(router.event_loop)

    def send(self, calls: list[OutgoingCall], *, once: bool) -> None:
        """Send as many of ``calls`` as the connection takes now."""
        router = self._router
        traceparent = current_context()
        deadline = min(self.scopes.deadline(), calls[0].own_deadline)
        began = router.event_loop.boot_time()
        for call in calls:
            call.traceparent = traceparent
            call.deadline = deadline
            if once:
                call.once = router._numbers.begin(call.ns, call.key, now=began)
        with suppress(LocalProtocolError):  # a call that cannot be sent at all raises it when it goes alone
            self._outbound.send_batch(calls)
        for call in calls:
            if call.call_id:
                call.batch = self
                router.calls += 1
            elif call.once is not None:
                router._numbers.end(call.once)
                call.once = None

    def end(self, call: OutgoingCall) -> None:
        """Report a call that has its ``value``."""
        router = self._router
        if call.once is not None:
            router._numbers.end(call.once)
        if router.routes.control.is_alert:
            router.routes.control.ended(call, self.owner.id, None, began=self.began)
        router._report_end(call, "ok", self.began)

    async def resume(self, call: OutgoingCall) -> Any:
        """Go on with a call that has an ``answer``, is late, or is cancelled. Raises as `CallRouter.request`."""
        try:
            return await self._router._request(call, self)
        finally:
            if call.once is not None:
                self._router._numbers.end(call.once)

    async def request(self, call: OutgoingCall) -> Any:
        """Return the outcome of the first attempt, as its connection would."""
        return await self._outbound.conclude(call)
