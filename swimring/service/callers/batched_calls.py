"""Calls one handler for many keys from a single task, which sends them in batches: see `send_batches`.

Invariant: each key that has begun and has no outcome is either in a batch, or in a task of its own. Together they are
at most ``at_once``, and the next keys leave as soon as any of them has ended.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from itertools import islice
from typing import Any, cast

from swimring.calls import NO_VALUE, Batch, CallSender, EventLoop, Nursery, OutgoingCall, send_batches
from swimring.errors import HandlerFailed
from swimring.identity import KeyLike
from swimring.service.handlers.declared_errors import raise_as_declared
from swimring.service.handlers.endpoint import Endpoint, KeyResult

from .typed_calls import load_result


class BatchedCalls[K: KeyLike, R]:
    """The calls of one `ManyCalls.call_many`, or of a method of a recipe."""

    _nursery: Nursery

    def __init__(
        self,
        endpoint: Endpoint[..., R],
        make_call: Callable[[K], OutgoingCall],
        sender: CallSender,
        event_loop: EventLoop,
    ) -> None:
        self._endpoint = endpoint
        self._make_call = make_call
        self._sender = sender
        self._event_loop = event_loop
        self._results: dict[K, KeyResult[R]] = {}
        self._stops = False
        self._failure: Exception | None = None
        self._in_batches: dict[OutgoingCall, K] = {}
        """In the order of their sending, which is also that of their time limits."""
        self._answered: list[OutgoingCall] = []
        self._alone = 0
        self._changed = event_loop.wakeup()

    async def run(self, keys: list[K], at_once: int, *, stops: bool) -> dict[K, KeyResult[R]]:
        """Return the outcomes in the order of the keys. With ``stops``, raise the first error and cancel the rest."""
        self._stops = stops
        waiting = iter(keys)
        async with self._event_loop.nursery() as self._nursery:
            try:
                while len(self._results) < len(keys):
                    await self._send(islice(waiting, min(at_once, len(keys)) - len(self._in_batches) - self._alone))
                    if self._in_batches or self._alone:
                        await self._wait()
            except BaseException:  # a cancellation: in the cancelled nursery, each call ends its handler
                for call in list(self._in_batches):
                    self._resume(call)
                raise
        if self._failure is not None:
            raise self._failure
        return {key: self._results[key] for key in keys}

    async def _send(self, keys: Iterator[K]) -> None:
        calls: dict[OutgoingCall, K] = {}
        for key in keys:
            try:
                calls[self._make_call(key)] = key
            except Exception as error:  # noqa: BLE001 - it is the outcome of this key
                self._fail(key, error)
        await self._event_loop.checkpoint_if_cancelled()
        once = self._endpoint.once
        if (router := self._sender.router_for_batches(once=once)) is not None:  # a client may have lost it meanwhile
            send_batches(router, calls, once=once, on_answer=self._on_answer)
        for call, key in calls.items():
            if call.batch is None:
                self._start(key, call, self._sender.request_once if once else self._sender.request)
            else:
                self._in_batches[call] = key

    def _on_answer(self, call: OutgoingCall) -> None:
        if not self._answered:
            self._changed.wake()
        self._answered.append(call)

    async def _wait(self) -> None:
        """Wait until a call has ended or the time limit of the oldest one is over, and see to those calls."""
        limit = next((call.own_deadline for call in self._in_batches), math.inf)
        with self._event_loop.scope(deadline=limit) as scope:
            await self._changed.wait()
        answered, self._answered = self._answered, []
        for call in answered:
            if call.value is NO_VALUE:
                self._resume(call)
            else:
                cast("Batch", call.batch).end(call)
                self._load(self._in_batches.pop(call), call, call.value)
        if scope.cancelled_caught:
            for call in [call for call in self._in_batches if call.own_deadline <= limit]:
                self._resume(call)

    def _resume(self, call: OutgoingCall) -> None:
        batch = cast("Batch", call.batch)
        call.batch = None
        self._start(self._in_batches.pop(call), call, batch.resume)

    def _start(self, key: K, call: OutgoingCall, request: Callable[[OutgoingCall], Awaitable[Any]]) -> None:
        self._alone += 1
        self._nursery.start_soon(self._go_alone, key, call, request)

    async def _go_alone(self, key: K, call: OutgoingCall, request: Callable[[OutgoingCall], Awaitable[Any]]) -> None:
        try:
            try:
                self._load(key, call, await request(call))
            except HandlerFailed as failed:
                raise_as_declared(failed, self._endpoint.errors)
        except Exception as error:  # noqa: BLE001 - it is the outcome of this key
            self._fail(key, error)
        self._alone -= 1
        self._changed.wake()

    def _load(self, key: K, call: OutgoingCall, value: object) -> None:
        try:
            self._results[key] = KeyResult(load_result(self._endpoint, call, value, self._sender))
        except Exception as error:  # noqa: BLE001 - it is the outcome of this key
            self._fail(key, error)

    def _fail(self, key: K, error: Exception) -> None:
        self._results[key] = KeyResult(error=error)
        if self._stops and self._failure is None:
            self._failure = error
            self._nursery.cancel_scope.cancel()
