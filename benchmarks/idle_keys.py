"""Measure the CPU time of a node that has many open keys and nothing to do.

Run it from the root of the repository: ``python -m benchmarks.idle_keys``, or by ``nox -s bench -- idle_keys``.
One node with its own event loop and sockets opens the keys, and then waits. The first figure is that of the same node
without keys. ``--profile`` shows where the time goes.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import cProfile
import functools
import gc
import pstats
import resource

import trio

from swimring import Request, Service, open_node

app = Service("idle")
counters = app.own_keys(int, idle=86_400.0)
"""Keys without limits."""
forgotten = Service("forgotten")
sessions = forgotten.own_keys(int, idle=86_400.0, forget_after=3_600.0)


@app.on("add")
async def add(request: Request) -> int:
    own = counters.of(request)
    own.state += 1
    await own.checkpoint()
    return own.state


@forgotten.on("add")
async def add_session(request: Request) -> int:
    own = sessions.of(request)
    own.state += 1
    await own.checkpoint()
    return own.state


def cpu() -> float:
    """Return the CPU seconds of this process."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


async def wait(seconds: float) -> float:
    """Wait, and return the CPU time of that as a part of one core."""
    before, began = cpu(), trio.current_time()
    await trio.sleep(seconds)
    return (cpu() - before) / (trio.current_time() - began)


async def measure(keys: int, seconds: float, *, profiled: bool, expiring: bool) -> None:
    """Open the keys and wait."""
    service, endpoint = (forgotten, add_session) if expiring else (app, add)
    async with open_node(service, cluster="idle-keys", join=["127.0.0.1:1"], expect=1) as node:
        await trio.sleep(2)
        print(f"{'no key':>20}  {await wait(seconds):.2%} of one core", flush=True)
        for number in range(keys):
            await node.call(endpoint, f"key-{number}")
        await trio.sleep(5)
        passes = sum(generation["collections"] for generation in gc.get_stats())
        profiler = cProfile.Profile() if profiled else None
        if profiler is not None:
            profiler.enable()
        share = await wait(seconds)
        if profiler is not None:
            profiler.disable()
        passes = sum(generation["collections"] for generation in gc.get_stats()) - passes
        print(f"{keys:>15,} keys  {share:.2%} of one core, {passes} garbage collections", flush=True)
        if profiler is not None:
            pstats.Stats(profiler).sort_stats("tottime").print_stats(25)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--expiring", action="store_true", help="keys with forget_after")
    parser.add_argument("--profile", action="store_true")
    options = parser.parse_args()
    trio.run(
        functools.partial(measure, options.keys, options.seconds, profiled=options.profile, expiring=options.expiring)
    )


if __name__ == "__main__":
    main()
