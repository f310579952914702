"""A distant PostgreSQL, and the operations of a node whose round trips to it are counted."""

import itertools
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import trio
import trio.testing

from swimring import Request, Service
from swimring.recipes import WorkflowRun, Workflows

KEYS = [f"key{number:02}" for number in range(64)]


class DistantLink:
    """Delays the requests to a server, and counts round trips without a clock.

    `depth` is a logical clock: a request is one deeper than the deepest that was delivered before it was sent.
    """

    def __init__(self, postgres, url, delay):
        self._socket = postgres.folder / ".s.PGSQL.5432"
        self.url = url
        self._delay = delay
        self.depth = 0
        self.connections = 0

    async def relay(self, node):
        async def take_requests():
            async for data in node:
                sent.send_nowait((data, self.depth + 1, trio.current_time() + self._delay))

        async def deliver_requests():
            async for data, depth, arrival in travelling:
                await trio.sleep_until(arrival)
                await trio.testing.wait_all_tasks_blocked()  # so a slow processor adds no round trips
                self.depth = max(self.depth, depth)
                await server.send_all(data)

        async def deliver_answers():
            async for data in server:
                await node.send_all(data)

        async def until_closed(work):
            with suppress(trio.BrokenResourceError):
                await work()
            nursery.cancel_scope.cancel()

        self.connections += 1
        sent, travelling = trio.open_memory_channel(math.inf)
        async with await trio.open_unix_socket(self._socket) as server, trio.open_nursery() as nursery:
            for work in (take_requests, deliver_requests, deliver_answers):
                nursery.start_soon(until_closed, work)

    async def round_trips(self, operation, keys, *, attempts=2):
        """Return the round trips of ``operation`` for all keys at once: the fewest, since background work adds some."""
        counts = []
        for _ in range(attempts):
            before = self.depth
            async with trio.open_nursery() as nursery:
                for key in keys:
                    nursery.start_soon(operation, key)
            counts.append(self.depth - before)
        return min(counts)


@asynccontextmanager
async def open_link(postgres, *, delay):
    """Yield a `DistantLink` to a new database."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    link = DistantLink(postgres, f"postgresql://postgres@127.0.0.1:{port}/{postgres.new_database()}", delay)
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, link.relay, [listener])
        yield link
        nursery.cancel_scope.cancel()


@dataclass
class Diary:
    author: str = ""


app = Service("diaries")
diaries = app.own_keys(Diary, durable=True, find_by=["author"])
lines = diaries.records("lines", str)
errands = Workflows("errands")


@app.on("write", once=True)
async def write(request: Request) -> None:
    diaries.of(request).state.author = request.key_text
    lines.of(request).append(request.key_text)


@app.on("author", idempotent=True, shared=True)
async def author(request: Request) -> str:
    return diaries.of(request).state.author


@app.on("first_line", idempotent=True, shared=True)
async def first_line(request: Request) -> str:
    return (await lines.of(request).page())[0].value


@app.on("follow", idempotent=True, shared=True)
async def follow(request: Request) -> AsyncIterator[str]:
    async for line in lines.of(request).follow():
        yield line.value


@errands.workflow("errand")
async def errand(run: WorkflowRun) -> None:
    await run.now()


class Operations:
    """Each method checks its answer, so rows that went to another read are noticed."""

    def __init__(self, node):
        self._node = node
        self._numbers = itertools.count()

    async def prepare(self):
        await self._node.at_once(len(KEYS)).for_each(KEYS, self.write)
        await self.find(KEYS[0])

    async def write(self, key):
        await self._node.call(write, key)

    async def write_new_key(self, _key):
        await self._node.call(write, f"new{next(self._numbers)}")

    async def read_state(self, key):
        assert await self._node.call(author, key) == key

    async def read_unknown_key(self, key):
        assert await self._node.call(author, key) == ""

    async def read_records(self, key):
        assert await self._node.call(first_line, key) == key

    async def begin_following(self, key):
        async with self._node.follow(follow, key) as found:
            assert await anext(aiter(found)) == key

    async def find(self, key):
        assert (await self._node.find(diaries, {"author": key})).states == {key: Diary(key)}

    async def count(self, key):
        assert await self._node.count(diaries, {"author": key}) == 1

    async def list_keys(self, key):
        assert [found async for found in self._node.keys(diaries, prefix=key)] == [key]

    async def run_workflow(self, _key):
        name = f"run{next(self._numbers)}"
        await errand.start(self._node, name)
        await errand.result(self._node, name)
