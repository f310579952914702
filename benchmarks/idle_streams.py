"""Measure the memory of idle streams, and the pause when they are lost: ``python -m benchmarks.idle_streams``.

A node and a client are two processes. One is measured, and kills the other. A pause is the processor time between two
polls for input, without the garbage collector, so it changes little on a busy machine. It needs Linux.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import argparse
import gc
import os
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator  # noqa: TC003 - annotations of handlers are read
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from swimring import CallError, Channel, NotJoined, Request, Service, open_node
from swimring.client import connect
from swimring.mux import Limits

app = Service("app")
keyed = Service("keyed")
states = keyed.own_keys(int, replicas=0)
open_streams: set[object] = set()


@contextmanager
def counted():
    open_streams.add(task := trio.lowlevel.current_task())
    try:
        yield
    finally:
        open_streams.remove(task)


@app.on("items")
async def items(request: Request) -> AsyncIterator[int]:
    with counted():
        yield 1
        await trio.sleep_forever()


@app.on("channel")
async def channel(channel: Channel[int, int]) -> None:
    with counted():
        await channel.send(1)
        await channel.receive()


@keyed.on("follow", idempotent=True, shared=True)
async def follow(request: Request) -> AsyncIterator[int]:
    with counted():
        async for state in states.of(request).changes():
            yield state or 0


HANDLERS = {"items": items, "channel": channel, "follow": follow}


class Pauses(trio.abc.Instrument):
    def __init__(self) -> None:
        self.longest = 0.0
        self._polled = time.thread_time()

    def before_io_wait(self, timeout: float) -> None:
        now = time.thread_time()
        self.longest = max(self.longest, now - self._polled)
        self._polled = now


def resident_bytes() -> int:
    gc.collect()
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def run_side(side: str, kind: str, count: int, address: str, task_status=trio.TASK_STATUS_IGNORED) -> None:
    limits = Limits(streams=4 * count, idle_patience=120)
    if side == "node":
        async with open_node(app, keyed, listen=address, expect=1, limits=limits):
            task_status.started()
            await trio.sleep_forever()

    async def read(key: str) -> None:
        open_call = mesh.follow if kind == "follow" else mesh.open
        with suppress(CallError):
            async with open_call(HANDLERS[kind], key) as stream:
                await anext(stream)
                opening.release()
                with counted():
                    await anext(stream)

    await wait_listening(address)
    opening = trio.Semaphore(100)
    async with connect(address, limits=limits) as mesh, trio.open_nursery() as readers:
        task_status.started()
        for number in range(count):
            await opening.acquire()
            readers.start_soon(read, f"k{number % 100}")
        await trio.sleep_forever()


async def wait_listening(address: str) -> None:
    while True:
        with suppress(CallError, NotJoined):
            async with connect(address) as mesh, mesh.open(items, "k") as stream:
                await anext(stream)
                return
        await trio.sleep(0.2)


async def measure(side: str, kind: str, count: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    other_side = "client" if side == "node" else "node"
    async with trio.open_nursery() as nursery:
        other = await trio.lowlevel.open_process([*command(other_side, kind, count), "--peer-at", address])
        try:
            await nursery.start(run_side, side, kind, count, address)
            before = resident_bytes()
            while len(open_streams) < count:
                assert other.returncode is None
                await trio.sleep(0.2)
            each = (resident_bytes() - before) / count
            await trio.sleep(2)
            trio.lowlevel.add_instrument(pauses := Pauses())
        finally:
            other.kill()
        began = time.process_time()
        await trio.sleep(1)
        # The followers of a client never end: they go on trying.
        while open_streams and time.process_time() - began < count / 2000:  # noqa: ASYNC110 - also watches the time
            await trio.sleep(0.2)
        print(f"{kind}, {side}: {each / 1e3:.1f} kB each, longest pause {pauses.longest * 1e3:.0f} ms", flush=True)
        os._exit(0)


def command(side: str, kind: str, count: int) -> list[str]:
    return [sys.executable, "-m", "benchmarks.idle_streams", "--side", side, "--kind", kind, "--count", str(count)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--side", choices=["node", "client"])
    parser.add_argument("--kind", choices=HANDLERS)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--peer-at", help=argparse.SUPPRESS)
    options = parser.parse_args()
    gc.disable()
    if options.peer_at:
        trio.run(run_side, options.side, options.kind, options.count, options.peer_at)
    elif options.side and options.kind:
        trio.run(measure, options.side, options.kind, options.count)
    else:
        for side in [options.side] if options.side else ["node", "client"]:
            for kind in [options.kind] if options.kind else HANDLERS:
                subprocess.run(command(side, kind, options.count), check=True)


if __name__ == "__main__":
    main()
