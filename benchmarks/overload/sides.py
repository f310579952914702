"""One process of a measurement: ``sides.py serve|offer SYSTEM CASE [LOAD]``.

A server prints its port, and serves until its input ends. A caller reads that line, and prints what it has measured.
Every caller runs on asyncio, begins its calls at random moments without waiting for answers, and times each call from
the moment at which it was due.
"""

# ruff: noqa: T201, TID251 - a program that prints, and measures time
from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import resource
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from swimring import Request, Service

TIME = 1.0
"""Seconds that a caller waits."""
COMPUTES, POOLED, PLACES, HOT = 0.005, 0.05, 10, 0.02
STREAMS, STREAM = 4, 0.1
"""The streams at once, and the seconds of each. Ten times their rate must leave the processor time to spare."""
READS, SEARCH = 2, 0.1
"""The reads that a node has in flight to SQLite, and the seconds by which each is delayed."""
CAPACITY = {
    "computes": 1 / COMPUTES,
    "pool": PLACES / POOLED,
    "hot key": 1 / HOT,
    "new keys": 1 / COMPUTES,
    "callers cancel": 1 / COMPUTES,
    "streams": STREAMS / STREAM,
    "searches": READS / SEARCH,
}
"""Calls a second that the handlers alone would allow."""
ONLY_SWIMRING = ("new keys", "streams", "searches")
WARM, MEASURED = 2.5, 2.0
FAULTS = ("hangs", "100 times slower", "fails 30 %")
SICK_RATE, SICK_SECONDS = 150, 40.0


def compute():
    ends = time.perf_counter() + COMPUTES
    while time.perf_counter() < ends:
        pass


def handler_of(case, library):
    """Return the work of one call, for Trio or asyncio. swimring lets the calls of a key take turns by itself."""
    places = library.Semaphore(PLACES if case == "pool" else 1)

    async def handle():
        if case == "pool" or (case == "hot key" and library is asyncio):
            async with places:
                await library.sleep(POOLED if case == "pool" else HOT)
        elif case == "hot key":
            await library.sleep(HOT)
        else:
            compute()

    return handle


streaming = Service("bench")


@streaming.on("pieces", at_once=STREAMS)
async def pieces(request: Request) -> AsyncIterator[str]:
    import trio

    began = trio.current_time()
    for part in (0.5, 1):
        await trio.sleep_until(began + part * STREAM)
        yield "piece"


@dataclass
class Chat:
    user: str = ""


searching = Service("bench")
chats = searching.own_keys(Chat, durable=True, find_by=["user"])


def announce(port):
    print(port, flush=True)
    threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()


# --------------------------------------------------------------------------------------------------------- the servers


def run_node(*services, **settings):
    import trio

    from swimring import open_node

    async def serve():
        async with open_node(*services, cluster="bench", listen="127.0.0.1:0", **settings) as node:
            announce(node.me.address.port)
            await trio.sleep_forever()

    trio.run(serve)


def serve_swimring(case):
    import trio

    service, handle = Service("bench"), handler_of(case, trio)
    if "key" in case:
        service.own_keys(int, replicas=0)

    @service.on("work")
    async def work(request: Request) -> None:
        await handle()

    run_node(service, join=["127.0.0.1:1"])


def serve_searches():
    import trio

    from swimring.storage.sqlite.storage import SqliteStorage

    async def read_slowly(*arguments, read=SqliteStorage.read_entries):
        ends = trio.current_time() + SEARCH
        found = await read(*arguments)
        await trio.sleep_until(ends)
        return found

    SqliteStorage.read_entries = read_slowly
    run_node(searching, join=["127.0.0.1:1"], expect=1, storage="bench.db")


def serve_grpc(case):
    import grpc

    async def serve():
        handle, server = handler_of(case, asyncio), grpc.aio.server()

        async def work(_request, _context):
            await handle()
            return b""

        methods = {"Work": grpc.unary_unary_rpc_method_handler(work)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Bench", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        announce(port)
        await server.wait_for_termination()

    asyncio.run(serve())


def serve_uvicorn(case):
    import uvicorn

    handle = handler_of(case, asyncio)

    async def app(_scope, _receive, send):
        await handle()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})

    listener = socket.create_server(("127.0.0.1", 0), backlog=2048)
    announce(listener.getsockname()[1])
    uvicorn.Server(uvicorn.Config(app, log_level="critical", lifespan="off")).run([listener])


def serve_ward(name, seed):
    """Serve one service for each fault. The node ``sick`` has them all; a healthy one takes 12 ms on average."""
    import trio

    rng, services = random.Random(name), [Service(f"ward{number}") for number in range(len(FAULTS))]

    async def work(request: Request, fault: str) -> None:
        fault = fault if name == "sick" else ""
        if fault == "hangs":
            await trio.sleep_forever()
        if fault == "fails 30 %" and rng.random() < 0.3:
            raise ConnectionRefusedError("the database is away")
        await trio.sleep((0.002 + rng.expovariate(100)) * (100 if fault == "100 times slower" else 1))

    for service in services:
        service.on("work")(work)
    run_node(*services, name=name, join=[f"127.0.0.1:{seed}"])


# --------------------------------------------------------------------------------------------------------- the callers


@asynccontextmanager
async def call_swimring(port, case):
    from swimring.client import connect

    async with connect(f"127.0.0.1:{port}") as mesh:
        await mesh.wait_ring("bench", nodes=1)

        def call(number, within):
            key = "hot" if case == "hot key" else f"k{number if case == 'new keys' else number % 1000}"
            return mesh.request({"ns": "bench", "cmd": "work", "key": key}, within=within)

        async def read_stream(_number, within):
            async with mesh.within(within).open(pieces) as items:
                return [item async for item in items]

        def search(_number, within):
            return mesh.within(within).find(chats, {"user": "ada"})

        if case == "searches":
            await search(0, 30)  # waits for the index
        yield {"streams": read_stream, "searches": search}.get(case, call)


@asynccontextmanager
async def call_grpc(port, _case):
    import grpc

    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        await channel.channel_ready()
        work = channel.unary_unary("/Bench/Work")
        yield lambda _number, within: work(b"", timeout=within)


@asynccontextmanager
async def call_uvicorn(port, _case):
    """HTTP/1.1 has no deadline: a caller that gives up closes its connection. Others are used again."""
    idle = []

    async def call(_number, within):
        async with asyncio.timeout(within):
            reader, writer = idle.pop() if idle else await asyncio.open_connection("127.0.0.1", port)
            try:
                writer.write(b"GET / HTTP/1.1\r\nhost: bench\r\n\r\n")
                await reader.readuntil(b"\r\n\r\n")
            except BaseException:
                writer.close()
                raise
        idle.append((reader, writer))

    await call(0, None)
    yield call


async def offer(call, *, rate, warm, seconds, cancels=False):
    """Return the outcomes of the calls that end in ``seconds`` after ``warm``."""
    rng, clock, outcomes, tasks = random.Random(1), asyncio.get_running_loop().time, Counter(), set()

    async def make(number, due):
        try:
            async with asyncio.timeout(TIME if cancels else None):
                await call(number, None if cancels else TIME)
            outcome = "ok" if clock() - due <= TIME else "late"
        except Exception as error:  # noqa: BLE001 - each system has its own
            outcome = type(error).__name__
        if warm <= clock() - began < warm + seconds:
            outcomes[outcome] += 1

    began = due = clock()
    number = 0
    while clock() < began + warm + seconds:
        while due <= clock():
            number += 1
            tasks.add(task := asyncio.create_task(make(number, due)))
            task.add_done_callback(tasks.discard)
            due += rng.expovariate(rate)
        await asyncio.sleep(due - clock())
    return outcomes


def finish(found):
    print(json.dumps(found), flush=True)
    os._exit(0)  # thousands of calls are in flight


async def measure_goodput(system, case, load):
    capacity = CAPACITY[case]
    calling = {"grpc": call_grpc, "uvicorn": call_uvicorn}.get(system, call_swimring)
    async with calling(int(sys.stdin.readline()), case) as call:
        warm = WARM if load > 1 else 0.5
        outcomes = await offer(call, rate=load * capacity, warm=warm, seconds=MEASURED, cancels="cancel" in case)
        possible = capacity * MEASURED if load > 1 else min(capacity * MEASURED, outcomes.total())
        finish(min(100.0, 100 * outcomes["ok"] / max(1, possible)))


async def measure_failures():
    from swimring.client import connect

    async with connect(f"127.0.0.1:{int(sys.stdin.readline())}") as mesh:
        await mesh.wait_ring("ward0", nodes=3)

        def call(at, _number, within):
            return mesh.request({"ns": f"ward{at}", "cmd": "work", "fault": FAULTS[at]}, within=within)

        offers = [offer(partial(call, at), rate=SICK_RATE, warm=0, seconds=SICK_SECONDS) for at in range(len(FAULTS))]
        finish([100 - 100 * outcomes["ok"] / outcomes.total() for outcomes in await asyncio.gather(*offers)])


def main():
    logging.disable(logging.ERROR)
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (65536 if most == resource.RLIM_INFINITY else min(most, 65536), most))
    match sys.argv[1:]:
        case ["serve", "ward", name, seed]:
            serve_ward(name, seed)
        case ["offer", "ward"]:
            asyncio.run(measure_failures())
        case ["serve", _, "streams"]:
            run_node(streaming, join=["127.0.0.1:1"])
        case ["serve", _, "searches"]:
            serve_searches()
        case ["serve", system, case]:
            {"grpc": serve_grpc, "uvicorn": serve_uvicorn}.get(system, serve_swimring)(case)
        case ["offer", system, case, load]:
            asyncio.run(measure_goodput(system, case, float(load)))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
