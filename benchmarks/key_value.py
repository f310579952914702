"""The key/value store beside Redis: operations a second of one program on asyncio, at 1 and 100 calls at a time.

Both servers run on loopback in a process of their own and keep nothing on disk. Redis is a program of the system
(``apt install redis-server``), its client redis-py with hiredis. The program with a node of its own is a third way, on
Trio. Turns alternate in one run, and the table has medians.

`get_many` reads all 1,000 keys, which are open. Its peer is a pipeline of as many GETs, without a transaction.

redis-py uses a connection for each call in flight. The server of Redis could serve many such programs.
"""

# ruff: noqa: T201, TID251 - a program prints, and this one measures
from __future__ import annotations

import json
import shutil
import socket
import subprocess
import sys
import time
from contextlib import asynccontextmanager, contextmanager
from statistics import median
from typing import TYPE_CHECKING, Any

import anyio
import trio

from benchmarks.other_side import other_side
from benchmarks.rpc.installation import pip_install, versions
from swimring.client import connect
from swimring.node import open_node
from swimring.recipes import KeyValue

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence

    from swimring import Caller

    Operation = Callable[[Any], Awaitable[Any]]

ROUNDS, SIZES, CALLS, VALUE = 3, (1, 100), {1: 1_500, 100: 6_000}, "x" * 100
KEYS = [f"key:{number}" for number in range(1_000)]
READS_OF_ALL = 20
CALLERS = ("redis", "swimring, asyncio", "swimring, Trio node")

store = KeyValue("kv", str, replicas=0)


async def answer() -> None:
    async with open_node(store, cluster="bench", name="a", listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
        print(node.me.address, flush=True)
        await trio.sleep_forever()


@contextmanager
def redis_server() -> Iterator[str]:
    """Run a Redis that keeps nothing on disk, and yield its port."""
    program = shutil.which("redis-server")
    if program is None:
        raise SystemExit("no redis-server: apt install redis-server")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    options = ["--port", port, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--maxclients", "12000"]
    with subprocess.Popen([program, *options], stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        while "eady to accept" not in server.stdout.readline():
            pass
        try:
            yield port
        finally:
            server.terminate()


@asynccontextmanager
async def operations(caller: str, server: str) -> AsyncIterator[dict[str, Operation]]:
    """Yield what is measured, by name."""
    if caller == "redis":
        from redis.asyncio import BlockingConnectionPool, Redis

        pool = BlockingConnectionPool(host="127.0.0.1", port=int(server), max_connections=max(SIZES))
        async with Redis(connection_pool=pool) as redis:

            async def get_in_pipeline(keys: list[str]) -> Any:
                pipeline = redis.pipeline(transaction=False)
                for key in keys:
                    pipeline.get(key)
                return await pipeline.execute()

            yield {"get": redis.get, "put": lambda key: redis.set(key, VALUE), "get_many": get_in_pipeline}
    elif "node" in caller:
        async with open_node(cluster="bench", listen="127.0.0.1:0", join=[server]) as node:
            await node.wait_ring("kv", nodes=1)
            yield operations_of(node)
    else:
        async with connect(server) as mesh:
            yield operations_of(mesh)


def operations_of(caller: Caller) -> dict[str, Operation]:
    return {
        "get": lambda key: store.get(caller, key),
        "put": lambda key: store.put(caller, key, VALUE),
        "get_many": lambda keys: store.get_many(caller, keys),
    }


async def measure(caller: str, server: str) -> None:
    figures = {}
    async with operations(caller, server) as named:

        async def work(operation: Operation, count: int) -> None:
            for number in range(count):
                await operation(KEYS[number % len(KEYS)])

        for key in KEYS:
            await named["put"](key)
        get_many = named.pop("get_many")
        for name, operation in named.items():
            for at_once in SIZES:
                began = time.perf_counter()
                async with anyio.create_task_group() as tasks:
                    for _ in range(at_once):
                        tasks.start_soon(work, operation, CALLS[at_once] // at_once)
                figures[f"{name}, {at_once} at once"] = CALLS[at_once] / (time.perf_counter() - began)
        began = time.perf_counter()
        for _ in range(READS_OF_ALL):
            assert len(await get_many(KEYS)) == len(KEYS)
        figures[f"get_many of {len(KEYS):,} keys"] = READS_OF_ALL / (time.perf_counter() - began)
    print(json.dumps(figures))


def compare(name: str, callers: Sequence[str], *, rounds: int, unit: str, digits: int = 0) -> None:
    """Run the benchmark ``name`` for each caller in turns, beside Redis, and print the medians."""
    if (reason := pip_install(redis="redis>=6", hiredis="hiredis")) is not None:
        sys.exit(f"redis-py cannot be installed: {reason}")
    found: dict[str, list[dict[str, float]]] = {caller: [] for caller in callers}
    with other_side(name, "answer") as node, redis_server() as port:
        for _ in range(rounds):
            for caller in callers:
                server = port if caller == "redis" else node
                command = [sys.executable, "-m", f"benchmarks.{name}", caller, server]
                done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
                found[caller].append(json.loads(done.stdout))
    print(f"medians of {rounds} rounds; {versions('redis', 'hiredis')}\n")
    names = list(found["redis"][0])
    print(f"| {unit} | " + " | ".join(names) + " |\n|---|" + "---|" * len(names))
    for caller, figures in found.items():
        medians = (median(one[name] for one in figures) for name in names)
        print(f"| {caller} | " + " | ".join(f"{figure:,.{digits}f}" for figure in medians) + " |")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["answer"]:
            trio.run(answer)
        case [caller, server]:
            options: dict[str, Any] = {"backend": "trio"} if "node" in caller else {"backend": "asyncio"}
            anyio.run(measure, caller, server, **options)
        case _:
            compare("key_value", CALLERS, rounds=ROUNDS, unit="operations a second")
