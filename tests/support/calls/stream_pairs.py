"""Handlers that lend their end of a stream to the test, so that a test reads as a dialogue of both ends."""

import functools
import inspect
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import trio

from swimring import Channel, Reply, Request, Service
from swimring.mux import Limits
from swimring.testing import Latency, open_sim_cluster, run_simulation

WINDOW = Limits().stream_window


class Pairs:
    """A service, and calls of it that stay open until `stack` ends."""

    def __init__(self):
        self.service = Service("pairs")
        self.stack = AsyncExitStack()
        self.caller = self.server = self.cluster = self.nursery = self.source = None
        self.yielding = 0
        self._lend, self.lent = trio.open_memory_channel(math.inf)
        self._end, self._ends = trio.open_memory_channel(math.inf)

        @self.service.on("talk")
        async def talk(channel: Channel[Any, Any]) -> Any:
            return await self._hold(channel)

        @self.service.on("pipe")
        async def pipe(request: Request) -> Any:
            return await self._hold(request.streams["pipe"])

        @self.service.on("count")
        async def count(request: Request, stop: int, pause: float = 0) -> AsyncIterator[int]:
            self.yielding += 1
            try:
                for number in range(stop):
                    yield number
                    await trio.sleep(pause)
            finally:
                self.yielding -= 1

        @self.service.on("reply")
        async def reply(request: Request) -> Reply[None]:
            return Reply(None, {"pipe": self.source})

        @self.service.on("relay")
        async def relay(request: Request) -> Reply[None]:
            return await request.node.call(reply)

        @self.service.on("echo")
        async def echo(request: Request, data: bytes) -> bytes:
            return data

        self.talk, self.pipe, self.count, self.reply, self.relay, self.echo = talk, pipe, count, reply, relay, echo

    async def open(self, endpoint, *arguments):
        return await self.stack.enter_async_context(self.caller.open(endpoint, "key", *arguments))

    async def channel(self):
        """Return the caller's and the handler's end of a channel."""
        return await self.open(self.talk), await self.lent.receive()

    async def stream(self, source=None):
        """Return the caller's and the handler's end of a stream of bytes."""
        self.call = await self.open(self.pipe.with_streams(pipe=source))
        return self.call.streams["pipe"], await self.lent.receive()

    def end_handler(self, outcome=None):
        """Let the oldest handler return ``outcome``, or raise it."""
        self._end.send_nowait(outcome)

    async def _hold(self, end):
        self._lend.send_nowait(end)
        outcome = await self._ends.receive()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


def with_pairs(test):
    """Run ``test`` with `Pairs` as its first argument, on two simulated nodes with a round trip of 2 ms."""

    async def scenario(arguments):
        pairs = Pairs()
        async with open_sim_cluster(latency=Latency(low=0.001, high=0.001)) as pairs.cluster:
            [pairs.server] = await pairs.cluster.start(1, pairs.service, drain_within=60)
            [caller] = await pairs.cluster.start(1)
            pairs.caller = caller.node
            await pairs.caller.wait_ring(pairs.service, nodes=1)
            with trio.fail_after(300):
                async with pairs.stack, trio.open_nursery() as pairs.nursery:
                    await test(pairs, **arguments)

    @functools.wraps(test)
    def run(seed, **arguments):
        run_simulation(scenario, arguments, seed=seed)

    first, *others = inspect.signature(test).parameters.values()
    run.__signature__ = inspect.Signature([first.replace(name="seed"), *others])
    del run.__wrapped__
    return run


async def read_all(stream):
    return b"".join([chunk async for chunk in stream])


async def expect(error, function, *arguments):
    """Fail unless ``function`` raises ``error``; return that error."""
    try:
        await function(*arguments)
    except error as raised:
        return raised
    raise AssertionError(f"{function} has not raised {error}")


def logged(caplog, event):
    return [record.getMessage() for record in caplog.records if getattr(record, "event", None) == event]
