"""Count the bytecodes of calls and items, on both sides, beside release 0.9: ``python -m benchmarks.call_bytecodes``.

Three nodes run in one process, and one calls the others over loopback. Unlike a time, the count is the same on a busy
machine. The counts for 3 and 30 nodes come from a simulation, and leave out the simulation's own code.

``--keys`` counts only the calls to a free open key, in memory and durable, beside release 0.18.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import trio

from swimring import Channel, Request, Service, open_node
from swimring.testing import open_sim_cluster, run_simulation

RELEASES = {"0.9": "0297ecff", "0.18": "988f89d5c"}
CALLS = 30

app = Service("echo")


@app.on("echo", idempotent=True)
async def echo(request: Request, text: str) -> str:
    return text


async def fewest_bytecodes(call) -> int:
    """Return the count of the cheapest call. Timers and the order of the tasks add to the others."""
    counts = [0]

    def trace(frame, event, _argument):
        if event == "call" and frame.f_globals.get("__name__", "").startswith("swimring.testing"):
            return None
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        counts[-1] += event == "opcode"
        return trace

    for _ in range(CALLS):
        await call()
    sys.settrace(trace)
    try:
        for _ in range(CALLS):
            await call()
            counts.append(0)
    finally:
        sys.settrace(None)
    return min(counts[1:-1])


async def count() -> dict[str, int]:
    settings = {"listen": "127.0.0.1:0", "profile": "wan", "gradual": False}
    async with (
        open_node(app, name="a", join=["127.0.0.1:1"], **settings) as first,
        open_node(app, name="b", join=[first.me.address], **settings),
        open_node(name="c", cluster="echo", join=[first.me.address], **settings) as node,
    ):
        await node.wait_ring("echo", nodes=2)
        message = {"ns": "echo", "cmd": "echo", "key": "k", "text": "hello"}
        return {
            "typed call": await fewest_bytecodes(lambda: node.call(echo, "k", "hello")),
            "request": await fewest_bytecodes(lambda: node.request(message)),
            "typed call without a key": await fewest_bytecodes(lambda: node.call(echo, None, "hello")),
        }


async def count_without_key(nodes: int) -> int:
    async with open_sim_cluster(rules=()) as cluster:
        await cluster.start(nodes, app, profile="wan")
        [caller] = await cluster.start(1, profile="wan")
        await cluster.settled()
        await trio.sleep(10)
        return await fewest_bytecodes(lambda: caller.node.call(echo, None, "hello"))


def make_counter(*, durable: bool):
    """Return a service with a key, and its handlers by their titles."""
    counter = Service("counter")
    counts = counter.own_keys(int, durable=durable)

    @counter.on("peek", idempotent=True, shared=True)
    async def peek(request: Request) -> int:
        return counts.of(request).state

    @counter.on("read", idempotent=True)
    async def read(request: Request) -> int:
        return counts.of(request).state

    @counter.on("write", once=False)
    async def write(request: Request) -> None:
        counts.of(request).state += 1
        await counts.of(request).checkpoint()

    @counter.on("transact", once=True)
    async def transact(request: Request) -> None:
        counts.of(request).state += 1

    return counter, {
        "read with a turn": read,
        "write with a checkpoint": write,
        "write with once=True": transact,
        "shared read": peek,
    }


async def count_each(node, kind: str, handlers) -> dict[str, int]:
    return {f"{kind} {title}": await fewest_bytecodes(partial(node.call, one, "k")) for title, one in handlers.items()}


async def count_with_turn() -> dict[str, int]:
    counter, handlers = make_counter(durable=False)
    async with open_node(counter, listen="127.0.0.1:0", profile="wan") as node:
        return await count_each(node, "local", handlers)


async def count_durable() -> dict[str, int]:
    counter, handlers = make_counter(durable=True)
    async with open_sim_cluster(rules=()) as cluster:
        [only] = await cluster.start(1, counter, profile="wan")
        return await count_each(only.node, "durable", handlers)


async def count_with_items() -> dict[str, int]:
    """Count in a simulation, where no batch of items ends because its millisecond is over."""
    numbers = Service("numbers")

    @numbers.on("produce")
    async def produce(request: Request, stop: int) -> AsyncIterator[int]:
        for number in range(stop):
            yield number

    @numbers.on("consume")
    async def consume(channel: Channel[int, int]) -> None:
        async for _ in channel:
            pass

    async def down(stop: int) -> None:
        async with caller.node.open(produce, "k", stop) as call:
            async for _ in call:
                pass

    async def up() -> None:
        async with caller.node.open(consume, "k") as call:
            for number in range(200):
                await call.send(number)
            await call.result()

    async with open_sim_cluster(rules=()) as cluster:
        await cluster.start(1, numbers, profile="wan")
        [caller] = await cluster.start(1, profile="wan")
        await cluster.settled()
        return {
            "a stream of one item": await fewest_bytecodes(partial(down, 1)),
            "200 items down": await fewest_bytecodes(partial(down, 200)),
            "200 items up": await fewest_bytecodes(up),
        }


def fewest_with_turn() -> dict[str, int]:
    """Count on several nodes. On about half of them, by chance, the worker pool times each call, which adds 55."""
    rounds = [trio.run(count_with_turn) for _ in range(6)]
    return {name: min(counts[name] for counts in rounds) for name in rounds[0]}


def count_all() -> dict[str, int]:
    if "--keys" in sys.argv:
        return fewest_with_turn() | run_simulation(count_durable, seed=1)
    by_size = {f"without a key, {nodes} nodes": run_simulation(count_without_key, nodes, seed=1) for nodes in (3, 30)}
    return trio.run(count) | fewest_with_turn() | by_size | run_simulation(count_with_items, seed=1)


def counts_of(source: Path) -> dict[str, int]:
    """Return the counts with the package ``swimring`` that is in the folder ``source``."""
    environment = {**os.environ, "PYTHONPATH": str(source)}
    done = subprocess.run(
        [sys.executable, "-P", __file__, "--count", *sys.argv[1:]], env=environment, capture_output=True, check=True
    )
    return json.loads(done.stdout)


def main() -> None:
    from benchmarks.rpc.installation import ROOT, extract_release

    version = "0.18" if "--keys" in sys.argv else "0.9"
    with tempfile.TemporaryDirectory() as folder:
        if problem := extract_release(release := Path(folder, "release"), RELEASES[version]):
            sys.exit(problem)
        before, today = counts_of(release), counts_of(ROOT)
    for name, found in today.items():
        print(f"{name}: {before[name]} with {version}, {found} today, {found / before[name] - 1:+.2%}")


if __name__ == "__main__":
    print(json.dumps(count_all())) if "--count" in sys.argv else main()
