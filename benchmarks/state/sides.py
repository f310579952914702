"""The processes that are measured: a node, and a client on asyncio for swimring or for Redis.

The file runs by its path, with either release of swimring. Each process reads one order a line, and answers with one.
"""

# ruff: noqa: T201, TID251 - a program prints, and this one measures
import asyncio
import inspect
import itertools
import json
import sys
import time
from contextlib import asynccontextmanager

import trio

from swimring import Request, Service, open_node
from swimring.client import connect
from swimring.mux import FRAME_CODEC
from swimring.recipes import KeyValue

KEYS = [f"key:{number}" for number in range(1_000)]
VALUE = "x" * 100
PURE = {"pure": True} if "pure" in inspect.signature(Service.on).parameters else {}


class Counters:
    """A counter for each key, with each way to use it."""

    def __init__(self, name, **options):
        app = self.app = Service(name)
        counters = app.own_keys(int, **options)

        @app.on("read", idempotent=True)
        async def read(request: Request) -> int:
            return counters.of(request).state

        @app.on("checkpoint")
        async def checkpoint(request: Request) -> int:
            own = counters.of(request)
            own.state += 1
            await own.checkpoint()
            return own.state

        async def add(request: Request) -> int:
            own = counters.of(request)
            own.state += 1
            return own.state

        self.read, self.checkpoint = read, checkpoint
        self.once, self.pure = app.on("once", once=True)(add), app.on("pure", once=True, **PURE)(add)


plain = Service("plain")
alone, copied, new = Counters("alone"), Counters("copied", replicas=2), Counters("new", replicas=2, idle=15)
store = KeyValue("kv", str, replicas=2)
SERVICES = (plain, alone.app, copied.app, new.app, store)


@plain.on("echo")
async def echo(request: Request) -> int:
    return 1


def say(answer):
    print(json.dumps(answer), flush=True)


async def serve(name, seed):
    """Run a node. It answers a line with its numbers of keys and calls, and leaves at the end of the input."""
    say(time.process_time())
    async with open_node(*SERVICES, cluster="bench", name=name, listen="127.0.0.1:0", join=[seed]) as node:
        say([str(node.me.address), FRAME_CODEC])
        while await trio.to_thread.run_sync(sys.stdin.readline):
            found = node.ownership_statistics()
            keys = {"open": found.scopes, "copies": found.copies, "left": found.keys_left}
            say({**keys, "members": len(node.members), "calls": node.counters()["calls"]})
    say(time.process_time())


@asynccontextmanager
async def swimring_operations(address):
    numbers = itertools.count()
    async with connect(address) as mesh:
        yield {
            "plain call": lambda key: mesh.call(echo, key),
            "read": lambda key: mesh.call(alone.read, key),
            "get": lambda key: store.get(mesh, key),
            "checkpoint": lambda key: mesh.call(alone.checkpoint, key),
            "once": lambda key: mesh.call(alone.once, key),
            "once, copied": lambda key: mesh.call(copied.once, key),
            "put": lambda key: store.put(mesh, key, VALUE),
            "hot key": lambda _key: mesh.call(copied.pure, "hot"),
            "new key": lambda _key: mesh.call(new.once, f"new:{next(numbers)}"),
        }


@asynccontextmanager
async def redis_operations(port):
    from redis.asyncio import BlockingConnectionPool, Redis

    async def write(*command):
        """Send a command and WAIT in one round trip."""
        pipeline = redis.pipeline(transaction=False).execute_command(*command).wait(2, 0)
        assert (await pipeline.execute())[1] == 2

    pool = BlockingConnectionPool(host="127.0.0.1", port=int(port), max_connections=100)
    async with Redis(connection_pool=pool) as redis:
        yield {
            "get": redis.get,
            "put": lambda key: write("SET", key, VALUE),
            "hot key": lambda _key: write("INCR", "hot"),
        }


async def call(operations):
    """For each line, make at least so many operations for at least so long; answer their number."""
    async with operations as named:
        say("ready")
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, at_once, count, seconds = json.loads(line)
            numbers, until = itertools.count(), time.monotonic() + seconds

            async def work(operation=named[name], numbers=numbers, count=count, until=until):
                done = 0
                while (number := next(numbers)) < count or time.monotonic() < until:
                    await operation(KEYS[number % len(KEYS)])
                    done += 1
                return done

            say(sum(await asyncio.gather(*(work() for _ in range(at_once)))))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["node", name, seed]:
            trio.run(serve, name, seed)
        case ["client", address]:
            asyncio.run(call(swimring_operations(address)))
        case ["redis", port]:
            asyncio.run(call(redis_operations(port)))
