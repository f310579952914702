"""The rounds that each side of the benchmark runs in its own process, and their meter."""

# ruff: noqa: T201, TID251 - a program that prints, and measures time
import json
import operator
import sys
import time
from collections import Counter
from functools import lru_cache, partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

BULK = 1_000
_BYTECODE_TAKES = 90e-9
"""Seconds, on the machine of the manual's figures."""


class Load(NamedTuple):
    shape: str
    """The name of a side's producer."""
    calls: int
    keys: int
    size: int = 100
    """Bytes of a job."""
    producers: int = 32
    pause: float = 0.0
    """Seconds between the calls of a producer. Without a pause, the side is saturated."""
    settles_for: float = 0.85
    """Seconds after the last job in which the side cleans up."""

    @property
    def jobs(self):
        return self.calls * (BULK if self.shape == "batch" else 1)


class Meter:
    """Counts the jobs that have arrived, and perhaps the bytecodes of this process."""

    def __init__(self):
        self.latencies, self.missing, self.on_last = [], 0, None
        self.is_saturated = False
        self.bytecodes = int
        """Returns their number so far."""
        self.by_function = Counter()

    def arrive(self, began, count=1):
        self.latencies.append(time.monotonic() - began)
        self.missing -= count
        if self.missing <= 0:
            self.on_last()

    def count_bytecodes(self, *, by_function):
        count = lru_cache(maxsize=0)(operator.is_)  # it counts its calls, and runs no bytecode itself
        self.bytecodes = lambda: count.cache_info().misses

        def count_by_function(code, offset):
            self.by_function[code.co_filename, code.co_qualname] += 1
            count(code, offset)

        tool, event = sys.monitoring.PROFILER_ID, sys.monitoring.events.INSTRUCTION
        sys.monitoring.use_tool_id(tool, "benchmarks.queues")
        sys.monitoring.register_callback(tool, event, count_by_function if by_function else count)
        sys.monitoring.set_events(tool, event)

    def profile(self, jobs):
        """Return the bytecodes of a job in each function, the most first."""
        return {f"{Path(file).name} {name}": count / jobs for (file, name), count in self.by_function.most_common()}


meter = Meter()


def pace_clocks():
    """Let the clocks advance by the counted bytecodes and by the waits. Return a decorator for the event loop's wait.

    Counting slows the process down, and what a job costs depends on how soon the next one comes. While a side is
    saturated it waits only for the database, whose answers then count a tenth of their time.
    """
    real = time.monotonic
    clocks = time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME
    starts = {clock: time.clock_gettime(clock) for clock in clocks} | {"wall": time.time()}
    shown, waited = {}, 0.0

    def advance():
        passed = meter.bytecodes() * _BYTECODE_TAKES + waited
        for clock, start in starts.items():
            shown[clock] = start + passed
        shown["wall in ns"] = int(shown["wall"] * 1e9)

    def paced(wait):
        def wait_paced(self, longest):
            nonlocal waited
            stretch, began = 10 if meter.is_saturated else 1, real()
            events = wait(self, min(longest * stretch, 3600))
            waited += min((real() - began) / stretch, longest)
            advance()
            return events

        return wait_paced

    advance()
    time.clock_gettime = shown.__getitem__
    time.monotonic = time.perf_counter = partial(shown.__getitem__, time.CLOCK_MONOTONIC)
    time.time, time.time_ns = partial(shown.__getitem__, "wall"), partial(shown.__getitem__, "wall in ns")
    return paced


async def serve_rounds(producers):
    """Run each `Load` that arrives on the standard input. ``producers`` has a function for each shape."""
    import anyio

    async def produce(load, numbers):
        body = bytes(load.size)
        for number in numbers:
            await producers[load.shape](f"{load.shape} {number % load.keys}", time.monotonic(), body)
            if load.pause:
                await anyio.sleep(load.pause)

    print(json.dumps([*producers]), flush=True)
    while line := await anyio.to_thread.run_sync(sys.stdin.readline):
        load, has_all = Load(*json.loads(line)), anyio.Event()
        numbers = iter(range(load.calls))
        meter.latencies, meter.missing, meter.on_last = [], load.jobs, has_all.set
        meter.is_saturated = not load.pause
        meter.by_function.clear()
        spent, counted = time.process_time(), meter.bytecodes()
        async with anyio.create_task_group() as group:
            for _ in range(load.producers):
                group.start_soon(produce, load, numbers)
        await has_all.wait()
        meter.is_saturated = False
        await anyio.sleep(load.settles_for)
        figures = {
            "ms": (time.process_time() - spent) * 1000 / load.jobs,
            "bytecodes": (meter.bytecodes() - counted) / load.jobs,
            "latency": median(meter.latencies) * 1000,
            "profile": meter.profile(load.jobs),
        }
        print(json.dumps(figures), flush=True)
