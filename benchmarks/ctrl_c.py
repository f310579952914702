"""Send SIGINT to a busy node at random moments: ``python -m benchmarks.ctrl_c [ROUNDS [SEED]]``, by default 40 rounds.

This process runs one node, and in each round a subprocess runs a second one with `open_node`. Both call counters that
have no replica, so only the hand-off can save them. The subprocess also has a task of a service, and handlers with
child tasks. It has to end within 10 s with `KeyboardInterrupt` alone, and no acknowledged count may be missing
afterwards. The exit status is 1 otherwise.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import logging
import math
import random
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress

import trio

from swimring import CallError, Node, NodeView, Request, Service, open_node

KEYS = 200
CALLERS = 16
WITHIN = 10.0

app = Service("counters")
counts = app.own_keys(int, replicas=0)


async def compute() -> None:
    sum(range(2000))


@app.on("add")
async def add(request: Request, amount: int) -> int:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(compute)
    own = counts.of(request)
    own.state += amount
    return own.state


@app.task
async def background(_node: NodeView) -> None:
    while True:
        await compute()
        await trio.sleep(0.001)


async def call_for_ever(node: Node, amount: int, acknowledged: Counter[int], rng: random.Random) -> None:
    while True:
        key = rng.randrange(KEYS)
        with suppress(CallError):
            await node.call(add, key, amount)
            acknowledged[key] += amount


async def run_victim(seed: str) -> None:
    async with open_node(app, listen="127.0.0.1:0", join=[seed], gradual=False) as node, trio.open_nursery() as nursery:
        for number in range(CALLERS):
            nursery.start_soon(call_for_ever, node, 0, Counter[int](), random.Random(number))
        print("serving", flush=True)


async def interrupt_once(node: Node, rng: random.Random) -> tuple[float, int | None]:
    """Return the seconds from the signal to the end of a new subprocess, and its status; None if it was killed."""
    command = [sys.executable, "-m", "benchmarks.ctrl_c", "--victim", str(node.me.address)]
    process = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
    assert process.stdout is not None
    try:
        async with process.stdout:
            await process.stdout.receive_some()
        await trio.sleep(rng.uniform(0.5, 2))
        process.send_signal(signal.SIGINT)
        sent_at = trio.current_time()
        with trio.move_on_after(WITHIN):
            await process.wait()
        return trio.current_time() - sent_at, process.returncode
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def main(rounds: int, seed: int) -> bool:
    rng = random.Random(seed)
    acknowledged = Counter[int]()
    longest = -math.inf
    failures = 0
    async with open_node(app, listen="127.0.0.1:0", join=[], gradual=False) as node:
        for number in range(1, rounds + 1):
            async with trio.open_nursery() as nursery:
                for _ in range(CALLERS):
                    nursery.start_soon(call_for_ever, node, 1, acknowledged, random.Random(rng.random()))
                seconds, status = await interrupt_once(node, rng)
                nursery.cancel_scope.cancel()
            found = Counter({key: await node.call(add, key, 0) for key in range(KEYS)})
            lost = len(acknowledged - found)
            acknowledged = found  # with the calls that were cancelled after they had counted
            print(f"round {number}: status {status} after {seconds:.2f} s; {lost} of {KEYS} states lost", flush=True)
            longest = max(longest, seconds)
            failures += bool(lost) or status != 0
    print(f"{failures} of {rounds} rounds failed; longest stop: {longest:.2f} s; calls: {acknowledged.total()}")
    return not failures


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts background jobs without it
    match sys.argv[1:]:
        case ["--victim", address]:
            try:
                trio.run(run_victim, address)
            except* KeyboardInterrupt:
                pass  # any other error gives the status 1
        case numbers:
            rounds = int(numbers[0]) if numbers else 40
            seed = int(numbers[1]) if len(numbers) > 1 else 0
            sys.exit(0 if trio.run(main, rounds, seed) else 1)
