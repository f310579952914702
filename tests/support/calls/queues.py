"""Each queue in which the work of a user waits, made small enough to overload it in a simulation."""

import itertools
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.asgi.program_state import publish
from swimring.ownership.durable import storage_client
from swimring.recipes import Cache
from swimring.testing import current_seed, dice, open_sim_cluster
from tests.support.calls.overload import compute
from tests.support.calls.rpc_endpoints import Wires, open_end
from tests.support.databases.distance import Operations
from tests.support.databases.distance import app as diaries
from tests.support.web.asgi_program import RunningProgram
from tests.support.web.web_shop import program_of


@dataclass
class Queue:
    ask: Callable
    """Does the piece of work with a number. It fails by returning False, or by raising `CallError`."""
    capacity: float
    """Pieces a second."""
    paused: Callable
    """Returns a block in which the queue is not served."""
    limit: float = 2.0
    """Seconds that a caller waits."""
    _answers: int = 0
    _numbers: itertools.count = field(default_factory=itertools.count)

    async def offer(self, nursery, load, *, limits):
        """Begin work at ``load`` times the capacity, for so many time limits. Its outcomes fill the returned list."""

        async def ask(number, due):
            is_answered = False
            with suppress(CallError), trio.move_on_at(due + self.limit):
                is_answered = await self.ask(number) is not False
            outcomes.append(is_answered and trio.current_time() <= due + self.limit)
            self._answers += outcomes[-1]

        outcomes, due = [], trio.current_time()
        rng, end = dice("queue", current_seed(), str(due)), due + limits * self.limit
        while due < end:
            if due > trio.current_time():  # a handler that computes stalls this task too
                await trio.sleep_until(due)
            nursery.start_soon(ask, next(self._numbers), due)
            due += rng.uniform(0, 2) / (load * self.capacity)
        return outcomes

    async def goodput(self, nursery, *, limits):
        """Offer three times the capacity, and return the answers in time meanwhile, as a part of the capacity."""
        before = self._answers
        await self.offer(nursery, 3, limits=limits)
        return (self._answers - before) / (self.capacity * limits * self.limit)


class Gate:
    """Holds up a backend."""

    def __init__(self):
        self._open = trio.Event()
        self._open.set()

    async def wait(self):
        await self._open.wait()

    @contextmanager
    def closed(self):
        self._open = trio.Event()
        yield
        self._open.set()


@contextmanager
def paused(node):
    node.pause()
    yield
    node.resume()


@asynccontextmanager
async def serving(service, **settings):
    """Yield a cluster, its node with ``service``, and another one that calls."""
    async with open_sim_cluster(rules=()) as cluster:
        (server,) = await cluster.start(1, service, **settings)
        (caller,) = await cluster.start(1, Service("caller"))
        await cluster.settled()
        yield cluster, server, caller.node


@asynccontextmanager
async def _calling(work, capacity, *, has_turns=False):
    app = Service("app")
    if has_turns:
        app.own_keys(int, replicas=0)

    @app.on("work")
    async def handler(request: Request) -> None:
        await work()

    async with serving(app) as (_, server, caller):
        yield Queue(
            lambda at: caller.call(handler, "hot" if has_turns else f"k{at}"), capacity, partial(paused, server)
        )


def calls():
    async def work():
        compute(0.04)

    return _calling(work, 25)


def turns():
    return _calling(partial(trio.sleep, 0.1), 10, has_turns=True)


def threads():
    return _calling(partial(trio.to_thread.run_sync, lambda: time.sleep(0.2), limiter=trio.CapacityLimiter(6)), 30)  # noqa: TID251 - virtual here


@asynccontextmanager
async def streams(*, needs=0.4, computes=False, **settings):
    app = Service("app")

    @app.on("pieces", at_once=4)
    async def pieces(request: Request) -> AsyncIterator[str]:
        for piece in "ab":
            if computes:
                compute(needs / 2)
            else:
                await trio.sleep(needs / 2)
            yield piece

    async def ask(_number):
        async with caller.open(pieces) as items:
            assert [item async for item in items] == ["a", "b"]

    async with serving(app, **settings) as (_, server, caller):
        yield Queue(ask, (1 if computes else 4) / needs, partial(paused, server))


def computing_streams():
    return streams(needs=0.04, computes=True)


@asynccontextmanager
async def _storing(operation, capacity, *, keys, batch=6, **settings):
    """A statement takes 0.2 s. A node has two reads in flight, and here a statement takes only ``batch`` keys."""
    async with serving(diaries, **settings) as (cluster, _, caller):
        operations, gate, request = Operations(caller), Gate(), cluster.database.request
        await caller.at_once(50).for_each([f"k{at}" for at in range(keys)], operations.write)
        await operations.find("k0")

        async def request_behind_gate(*arguments):
            await gate.wait()
            return await request(*arguments)

        with pytest.MonkeyPatch.context() as patch, cluster.slow_storage(0.09, 0.11):
            patch.setattr(storage_client, "_MAX_KEYS", batch)
            patch.setattr(cluster.database, "request", request_behind_gate)
            yield Queue(lambda at: operation(operations, at), capacity, gate.closed)


def commits():
    return _storing(lambda operations, at: operations.write(f"k{at % 300}"), 30, keys=300)


def openings(*, batch=6):
    return _storing(lambda operations, at: operations.read_unknown_key(f"new{at}"), 5 * batch, keys=1, batch=batch)


def searches(**settings):
    return _storing(lambda operations, _at: operations.find("k0"), 10, keys=1, **settings)


def records():
    return _storing(lambda operations, at: operations.read_records(f"k{at % 5}"), 10, keys=5)


@asynccontextmanager
async def dials():
    """Each piece of work needs another peer, and its handshake takes the processor."""

    class CostlyWires(Wires):
        async def connect(self, address):
            await gate.wait()
            compute(0.1)
            return await super().connect(address)

    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        wires, gate = CostlyWires(nursery), Gate()
        caller = await stack.enter_async_context(open_end(wires, "caller", lag=0.1))

        async def serve(name, task_status):
            async with open_end(wires, name) as peer:
                task_status.started(peer)
                await trio.sleep_forever()

        peers = [await nursery.start(serve, f"n{at}") for at in range(450)]
        yield Queue(lambda at: caller.to(peers[at]), 10, gate.closed)
        nursery.cancel_scope.cancel()


def _pool(gate):
    """Return a query to a backend that answers 30 a second."""
    connections = trio.CapacityLimiter(3)

    async def query(key: str) -> str:
        async with connections:
            await gate.wait()
            await trio.sleep(0.1)
        return key

    return query


@asynccontextmanager
async def cache_loads():
    gate = Gate()
    cache = Cache("pages", str, load=_pool(gate), fresh_for=60)
    async with serving(cache) as (_, _, caller):
        yield Queue(lambda at: cache.get(caller, f"k{at}"), 30, gate.closed)


@asynccontextmanager
async def http():
    """A web client sends no deadline. It leaves, long before the time limit of the route."""
    app, query = Service("app"), _pool(Gate())

    @app.on("work")
    async def work(request: Request) -> str:
        return await query(request.key_text)

    async def ask(number):
        async def post():
            with trio.CancelScope(shield=True), leaving:
                statuses.append((await web.post(f"/api/app/work?key=k{number}", {})).status)
            ended.set()

        statuses, leaving, ended = [], trio.CancelScope(), trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(post)
            try:
                await ended.wait()
            finally:
                leaving.cancel()
        return statuses == [200]

    async with serving(app) as (_, server, caller), publish(None, caller) as state:
        web = RunningProgram(program_of(None, app), state)
        yield Queue(ask, 30, partial(paused, server))
