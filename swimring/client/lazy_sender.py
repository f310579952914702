"""Sends the calls of a client that may have to connect first."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from swimring.calls.call_deadlines import time_limit
from swimring.calls.followed_stream import follow
from swimring.calls.slices import Turnstile

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from swimring.calls import FollowedStream, OutgoingCall
    from swimring.calls.followed_stream import OpenItems
    from swimring.errors import CallError
    from swimring.identity import NodeId

    from .call_router import ClientRouter
    from .life_cycle import LifeCycle


class LazySender:
    """A `CallSender` that hands each call to the router of the current link. Time limits include the wait for one.

    The client and its open calls refer to this object, and its tasks do not. So its end shows that the program has
    dropped the client.
    """

    def __init__(self, life: LifeCycle) -> None:
        self.life: Final = life
        self._turnstile = Turnstile(life.event_loop)

    async def request(self, call: OutgoingCall) -> Any:
        """Make a call and return its result."""
        router = self.life.router or await self._connect(call)
        return await router.request(call)

    async def request_once(self, call: OutgoingCall) -> Any:
        """Make a call that takes effect once."""
        router = self.life.router or await self._connect(call)
        return await router.request_once(call)

    async def cast(self, call: OutgoingCall) -> None:
        """Send a message that has no answer."""
        router = self.life.router or await self._connect(call)
        await router.cast(call)

    @asynccontextmanager
    async def open(self, call: OutgoingCall) -> AsyncIterator[Any]:
        """Make a call and hold it open."""
        router = self.life.router or await self._connect(call)
        async with router.open(call) as opened:
            yield opened

    def follow(self, call: OutgoingCall, open_items: OpenItems) -> AbstractAsyncContextManager[FollowedStream[Any]]:
        """Follow the items of a call. Each opening takes the link of its own moment."""
        return follow(
            call,
            open_items,
            has_died=self._has_died,
            event_loop=self.life.event_loop,
            rng=self.life.opener.rng,
            turnstile=self._turnstile,
            explain=self._explain_time_out,
        )

    def detach(self, function: Callable[[], Awaitable[object]]) -> None:
        """Run ``function`` in a task of the client, which counts as in use until then."""
        self.life.detach(lambda: self._keep_during(function))

    def report_unreadable(self, call: OutgoingCall, error: CallError) -> None:
        """Report that the result of ``call`` does not fit the type that its caller expects."""
        assert self.life.link is not None
        self.life.link.router.report_unreadable(call, error)

    async def _keep_during(self, function: Callable[[], Awaitable[object]]) -> None:
        await function()

    async def _connect(self, call: OutgoingCall) -> ClientRouter:
        event_loop = self.life.event_loop
        self.life.check_open()
        await event_loop.checkpoint_if_cancelled()  # a cancelled caller is no reason to connect
        with time_limit(call, event_loop, self._explain_time_out):
            router = await self.life.connect_for_call()
        if call.within != math.inf:  # the router begins the limit of a request anew
            call.within = max(0.0, call.own_deadline - event_loop.now())
        return router

    async def _has_died(self, node: NodeId) -> bool:
        router = self.life.router
        return router is not None and await router.has_died(node)

    def _explain_time_out(self, call: OutgoingCall) -> str:
        if self.life.router is not None:
            return self.life.router._explain_time_out(call)  # noqa: SLF001 - of this package
        addresses = ", ".join(map(str, self.life.opener.seeds)) or "this machine"
        return f"no node has answered yet at {addresses}"
