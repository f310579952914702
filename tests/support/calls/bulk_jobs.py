"""Jobs that start far more operations than the limits of a connection hold, and how each of them ends."""

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass

import trio

from swimring import CallError, Channel, Reply, Request, Service
from swimring.mux import Limits
from swimring.testing import open_sim_cluster

LIMIT_NAMES = {
    "places": ("limits.streams", "--max-streams"),
    "credit": ("limits.connection_window",),
    "messages": ("message_window",),
}
LIMITS = {
    "places": Limits(streams=100),
    "credit": Limits(connection_window=256 * 1024, stream_window=16 * 1024),
    "messages": Limits(message=16 * 1024, message_window=64 * 1024),
}
COUNTS = {"places": 220, "credit": 80, "messages": 100}
SIZES = {"places": 10, "credit": 40_000, "messages": 8_000}
STALLED_AFTER = 25
"""Seconds without an operation that ends."""


@dataclass(frozen=True)
class Job:
    scarce: str
    """The resource whose limit is low."""
    chain: str
    """Each operation as ``kind@node``. Node a makes the first, whose handler makes the second, and so on."""
    waits: str = "at_once"
    """Where the handlers of the first operation wait: behind ``at_once``, for ``one key``, or ``nowhere``."""
    start: str = "tasks"
    """A task for each operation, also ``in order``, ``in a handler`` or ``on both nodes``. Or one reads ``in turn``."""
    size: int = 0
    count: int = 0
    is_recursive: bool = False
    """Whether all operations have the same handler."""
    has_slow_link: bool = False
    leaves_early: bool = False
    """Whether the caller leaves after the first piece of its input."""

    def __str__(self):
        usual = Job(self.scarce, self.chain)
        unusual = [f"{name}={value}" for name, value in vars(self).items() if value != vars(usual)[name]]
        return ", ".join([self.scarce, self.chain, *unusual])


class JobRun(logging.Handler):
    """One run of a job. As a handler of the log, it keeps the warnings of full limits."""

    def __init__(self, job):
        super().__init__()
        self.job = job
        self.warnings = []
        self.errors = []
        self._chain = [step.split("@") for step in job.chain.split()]
        self._count = job.count or COUNTS[job.scarce]
        self._data = bytes(job.size or SIZES[job.scarce])
        self._padding = self._data if job.scarce == "messages" else b""
        self._handlers = {}
        self._ended = 0

    def emit(self, record):
        if getattr(record, "event", None) == "streams.full":
            self.warnings.append(record.getMessage())

    async def run(self):
        """Return whether all operations have ended. If so, check that each node still answers."""
        async with open_sim_cluster(rules=()) as cluster:
            nodes = {}
            for home in "ab" if "@b" in self.job.chain else "a":
                services = [self._service(home, depth) for depth in range(len(self._chain))]
                [host] = await cluster.start(1, *services, limits=LIMITS[self.job.scarce])
                nodes[home] = host.node
            await cluster.settled()
            with cluster.bandwidth(12e6) if self.job.has_slow_link else nullcontext():
                if not await self._run_until_stalled(nodes):
                    return False
            with trio.fail_after(5):
                for home in nodes:
                    await self._operate(nodes["a"], [["call", home]], 0, "afterwards")
                    await self._operate(nodes["a"], [["upload", home]], 0, "afterwards")
        return True

    async def _run_until_stalled(self, nodes):
        total = self._count
        async with trio.open_nursery() as nursery:
            if self.job.start == "in a handler":
                nursery.start_soon(nodes["a"].call, self._handlers["a", 0, "start"], "job")
            else:
                nursery.start_soon(self._start, nodes["a"], self._chain)
            if self.job.start == "on both nodes":
                mirrored = [[kind, "a" if home == "b" else "b"] for kind, home in self._chain]
                nursery.start_soon(self._start, nodes["b"], mirrored)
                total *= 2
            idle = 0
            while self._ended < total and idle < STALLED_AFTER:
                before = self._ended
                await trio.sleep(1)
                idle = idle + 1 if self._ended == before else 0
            nursery.cancel_scope.cancel()
            return self._ended == total

    async def _start(self, node, chain):
        keys = ["k" if self.job.waits == "one key" else str(number) for number in range(self._count)]
        kind, home = chain[0]
        if self.job.start == "in turn":
            async with AsyncExitStack() as stack:
                handler = self._handlers[home, 0, kind]
                for call in [await stack.enter_async_context(node.open(handler, key, [])) for key in keys]:
                    await self._read(kind, call)
                    self._ended += 1
            return
        async with trio.open_nursery() as nursery:
            for key in keys:
                if kind == "cast":
                    await self._operate(node, chain, 0, key)
                else:
                    nursery.start_soon(self._count_end, self._operate, node, chain, 0, key)
                if self.job.start == "in order":
                    await trio.sleep(0.001)

    async def _count_end(self, function, *arguments):
        try:
            await function(*arguments)
        except CallError as error:
            self.errors.append(error)
        self._ended += 1

    async def _operate(self, node, chain, depth, key):
        (kind, home), *rest = chain
        handler = self._handlers[home, depth, kind]
        if kind == "cast":
            await node.cast({"ns": f"{home}{depth}", "cmd": kind, "key": key, "rest": rest, "padding": self._padding})
        elif kind == "call":
            assert await node.call(handler, key, rest, self._padding) == self._padding
        elif kind == "upload":
            assert await node.call(handler.with_streams(file=self._data), key, rest) == len(self._data)
        else:
            async with node.open(handler, key, rest) as call:
                await self._read(kind, call)

    async def _read(self, kind, call):
        if kind == "channel":
            await call.send(self._data)
        pieces = (await call.result()).streams["file"] if kind == "reply" else call
        if self.job.leaves_early:
            assert await anext(pieces)
        else:
            assert b"".join([piece async for piece in pieces]) == self._data

    def _service(self, home, depth):
        app = Service(f"{home}{depth}")
        waits = self.job.waits if depth == 0 else "nowhere"
        if waits == "one key":
            app.own_keys(int, replicas=0)

        async def work(request, rest):
            await trio.sleep(1 if request.key == "0" else 0.05)  # all others get ahead of the first
            if rest:
                await self._operate(request.node, rest, 0 if self.job.is_recursive else depth + 1, request.key)

        async def call(request: Request, rest: list, padding: bytes) -> bytes:
            await work(request, rest)
            return padding

        async def cast(request: Request, rest: list, padding: bytes) -> None:
            if any(kind == "cast" for kind, _ in rest):  # the last cast of a chain counts its end
                await work(request, rest)
            else:
                await self._count_end(work, request, rest)

        async def upload(request: Request, rest: list) -> int:
            await work(request, rest)
            return sum([len(chunk) async for chunk in request.streams["file"]])

        async def items(request: Request, rest: list) -> AsyncIterator[bytes]:
            await work(request, rest)
            for at in range(0, len(self._data), 10_000):
                yield self._data[at : at + 10_000]

        async def reply(request: Request, rest: list) -> Reply[None]:
            await work(request, rest)
            return Reply(None, streams={"file": self._data})

        async def channel(channel: Channel[bytes, bytes], rest: list) -> None:
            await work(channel.request, rest)
            await channel.send(await channel.receive())

        async def start(request: Request) -> None:
            await self._start(request.node, self._chain)

        bound = {"at_once": 10} if waits == "at_once" else {}
        for function in call, cast, upload, items, reply, channel, start:
            self._handlers[home, depth, function.__name__] = app.on(function.__name__, **bound)(function)
        return app
