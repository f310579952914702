"""Processor time of a call, in caller and node together, with and without the TLS that is derived from the secret.

Rounds alternate between two nodes in processes of their own. The ratio is the median over the pairs of rounds.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import logging
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack

import anyio
import trio

from swimring import Request, Service, open_node
from swimring.client import connect

SETTINGS = {"secret": bytes(range(32)), "load_control": False}
MODES = ("off", "require")
ROUNDS = 7
app = Service("encryption")


@app.on("echo")
async def echo(request: Request, text: str) -> str:
    return text


@app.on("spent")
async def spent(request: Request) -> float:
    return time.process_time()


async def serve(mode):
    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"], encrypt=mode, **SETTINGS) as node:
        print(node.me.address, flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)


async def microseconds(caller, at_once, calls):
    async def call():
        for _ in range(calls // at_once):
            await caller.call(echo, "key", "hello")

    before = await caller.call(spent, "key") + time.process_time()
    async with anyio.create_task_group() as tasks:
        for _ in range(at_once):
            tasks.start_soon(call)
    return (await caller.call(spent, "key") + time.process_time() - before) / calls * 1e6


def as_node(address, **settings):
    return open_node(cluster=app.name, listen="127.0.0.1:0", join=[address], **settings)


async def compare(name, open_caller, addresses):
    plain, encrypted = (open_caller(addresses[mode], encrypt=mode, **SETTINGS) for mode in MODES)
    async with plain as without, encrypted as with_tls:
        for at_once, calls in ((100, 4000), (1, 300)):
            pairs = [
                [await microseconds(one, at_once, calls) for one in (without, with_tls)] for _ in range(1 + ROUNDS)
            ]
            del pairs[0]  # warms up
            times = " and ".join(f"{statistics.median(column):.0f} µs" for column in zip(*pairs, strict=True))
            ratio = statistics.median(first / second for first, second in pairs)
            print(f"{name}, {at_once} at a time: {times}; the rate with TLS is {ratio:.2f} of that without")


def main():
    with ExitStack() as stack:
        addresses = {}
        for mode in MODES:
            command = [sys.executable, __file__, "--serve", mode]
            node = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            addresses[mode] = node.stdout.readline().decode().strip()
        trio.run(compare, "node", as_node, addresses)
        for backend in ("asyncio", "trio"):
            anyio.run(compare, f"client on {backend}", connect, addresses, backend=backend)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    if sys.argv[1:2] == ["--serve"]:
        trio.run(serve, sys.argv[2])
    else:
        main()
