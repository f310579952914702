"""The built-in service ``monitoring``, through which a tool reads a node's memory use and watches its calls.

``memoryUsage``, ``info`` and ``trace`` follow the handlers of upring, a similar library for Node.js. ``trace`` and
``calls`` stream events. Each adds an observer to the node while its stream is open, so they cost nothing without a
listener. A program that offers its own service named ``monitoring`` replaces all four.

An observer is an `Instrument`. With ``traced`` it gets a *span*, an object for each call and each run of a handler.
With ``timed = False`` it does not make the node measure their durations.
"""

import sys
from collections import OrderedDict, deque
from collections.abc import (
    AsyncIterator,
    Callable,
)
from typing import Any, Final

import trio
from trio_util import RepeatedEvent

from swimring._internal.call_timing import CallTiming, TimedCall, current_timing
from swimring._internal.key_lines import to_key
from swimring.builtin import MONITORING, NAMESPACE
from swimring.errors import Overloaded
from swimring.identity import Key
from swimring.instrument import Instrument, Span, SpanKind
from swimring.node.node import Node
from swimring.service import InternalService, Request, Service

TRACE_INTERVAL: Final = 0.5
"""Seconds between two items of ``trace``."""
MAX_KEYS: Final = 100
"""Keys in one item of ``trace``, the most recent ones."""
MAX_SAMPLES: Final = 256
"""Unread items of ``calls``. Beyond them the oldest are dropped and counted."""
MAX_WATCHERS: Final = 16
"""Listeners of one node. The next one is refused (`Overloaded`)."""


def monitoring_service(node: Node) -> Service:
    """Return the service for ``node``."""
    service = InternalService(MONITORING)
    watchers: set[object] = set()

    @service.on("memoryUsage", idempotent=True)
    async def memory_usage(request: Request) -> dict[str, int]:
        """Return the memory of this process in bytes, now and at its peak, and the number of Python's memory blocks."""
        rss, peak = node.host.memory()
        return {"rss": rss, "peak": peak, "blocks": sys.getallocatedblocks()}

    @service.on("info", idempotent=True)
    async def info(request: Request) -> dict[str, Any]:
        """Return the name and address of this node, updated with `Node.info`."""
        address = node.me.address
        return {"id": node.name, "swimring": {"address": address.host, "port": address.port}, **node.info}

    @service.on("trace", idempotent=True)
    async def trace(request: Request) -> AsyncIterator[dict[str, Any]]:
        """Yield every half second the keys of this node that had calls, each once, the most recent first."""
        keys = _Keys(node)
        with _Watching(node, keys, watchers):
            while True:
                await trio.sleep(TRACE_INTERVAL)
                yield {"id": node.name, "keys": keys.take()}

    @service.on("calls", idempotent=True)
    async def calls(request: Request, *, of: str | bytes, service: str = "") -> AsyncIterator[dict[str, Any]]:
        """Yield each call for the key ``of`` when this node has handled it; ``missed`` counts dropped items."""
        samples = _Samples(of, service)
        with _Watching(node, samples, watchers):
            async for sample in samples:
                yield sample

    return service


class _Watching:
    """Adds an observer while the block runs."""

    def __init__(self, node: Node, instrument: Instrument, watchers: set[object]) -> None:
        if len(watchers) >= MAX_WATCHERS:
            raise Overloaded(f"{node.name} has {MAX_WATCHERS} listeners already")
        self._observing = node.observed_by(instrument)
        self._watchers = watchers

    def __enter__(self) -> None:
        self._watchers.add(self)
        self._observing.__enter__()

    def __exit__(self, *_: object) -> None:
        self._watchers.discard(self)
        self._observing.__exit__(None, None, None)


class _Keys(Instrument):
    """The keys that had calls since the last `take`."""

    timed = False
    traced = True

    def __init__(self, node: Node) -> None:
        self._node = node
        self._seen: OrderedDict[tuple[str, Key], None] = OrderedDict()

    def span_started(self, span: Span) -> bool:
        if span.kind is SpanKind.HANDLER and span.key is not None and span.ns not in {NAMESPACE, MONITORING}:
            self._seen[span.ns, span.key] = None
            self._seen.move_to_end((span.ns, span.key))
            if len(self._seen) > MAX_KEYS:
                self._seen.popitem(last=False)
        # False tells the node that this observer does not need the end of the span.
        return False

    def take(self) -> list[dict[str, Any]]:
        """Return the recorded keys that this node owns, the most recent first, and forget all."""
        seen = self._seen
        self._seen = OrderedDict()
        return [
            {"key": key, "hash": self._node.ring(ns).position(key)}
            for ns, key in reversed(seen)
            if self._node.owns(key, service=ns)
        ]


class _Samples(Instrument):
    """The finished calls for one key, as an async iterator.

    An item's ``seconds`` count from the start of the handler. Its ``phases`` divide all the time since the arrival.
    """

    timed = False
    traced = True

    def __init__(self, key: Key, service: str) -> None:
        text = to_key(key) if isinstance(key, bytes) else key
        self._spellings = {text, text.encode(errors="surrogatepass")} if isinstance(text, str) else {text}
        """A text and its UTF-8 are the same key, and a caller may use either."""
        self._service = service
        self._began: dict[Span, tuple[float, CallTiming | None]] = {}
        self._ended: deque[dict[str, Any]] = deque()
        self._missed = 0
        self._news = RepeatedEvent()

    def span_started(self, span: Span) -> bool:
        wanted = span.kind is SpanKind.HANDLER and span.key in self._spellings and self._service in {"", span.ns}
        if wanted:
            self._began[span] = trio.current_time(), current_timing.get()
        return wanted

    def span_ended(self, span: Span, outcome: str) -> None:
        if span not in self._began:
            return
        began, timing = self._began.pop(span)
        seconds = trio.current_time() - began
        sample = {"service": span.ns, "cmd": span.cmd, "peer": span.peer, "outcome": outcome, "seconds": seconds}
        self._add({**sample, "attempt": span.attempt, "phases": {} if timing is None else timing.phases()})

    def _call_timed(
        self, ns: str, cmd: str, kind: str | None, _seconds: float, describe: Callable[[], TimedCall]
    ) -> None:
        """Add a call that has failed before its handler began, and so has no span."""
        if kind is None or not ns or self._service not in {"", ns}:
            return
        call = describe()
        if call.key in self._spellings and call.is_unhandled:
            sample = {"service": ns, "cmd": cmd, "peer": call.peer, "outcome": call.outcome, "seconds": 0.0}
            self._add({**sample, "attempt": call.attempt, "phases": call.phases})

    def _add(self, sample: dict[str, Any]) -> None:
        self._ended.append(sample)
        if len(self._ended) > MAX_SAMPLES:
            self._ended.popleft()
            self._missed += 1
        self._news.set()

    def __aiter__(self) -> _Samples:
        return self

    async def __anext__(self) -> dict[str, Any]:
        while not self._ended:
            await self._news.wait()
        return {**self._ended.popleft(), "missed": self._missed}
