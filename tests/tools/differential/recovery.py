"""Counters in memory under drawn pauses and partitions: each answer with its time, and each warning of ownership.

The warnings are compared without their times and fences, which depend on how fast the rebalancer moves the keys.
"""

from __future__ import annotations

import logging
import random
import re

import trio

from swimring import CallError, Request, Service
from swimring.testing import run_simulation
from tests.tools.differential import open_cluster_without_jitter

KEYS = 12
FAULTS = 3

app = Service("counters")
counters = app.own_keys(int, replicas=0)


@app.on("add", once=False)
async def add(request: Request, amount: int) -> int:
    own = counters.of(request)
    if amount:
        own.state += amount
        await own.checkpoint()
    return own.state


class Warnings(logging.Handler):
    def __init__(self, lines: list[str]) -> None:
        super().__init__(logging.WARNING)
        self._lines = lines

    def emit(self, record: logging.LogRecord) -> None:
        self._lines.append(re.sub("[0-9]+@", "@", record.getMessage()))


async def run(rng: random.Random, lines: list[str]) -> None:
    async def call(node) -> None:
        key, amount = f"k{rng.randrange(KEYS)}", rng.randrange(2)
        outcome = "no answer"
        with trio.move_on_after(2):
            try:
                outcome = await node.node.call(add, key, amount)
            except CallError as error:
                outcome = type(error).__name__
        lines.append(f"{trio.current_time():.4f} {node.name} {key} +{amount} {outcome}")

    async def call_for(seconds: float, callers: list) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(int(2 * seconds)):
                nursery.start_soon(call, rng.choice(callers))
                await trio.sleep(0.5)

    async with open_cluster_without_jitter() as cluster:
        nodes = await cluster.start(3, app)
        for _ in range(FAULTS):
            await call_for(10, nodes)
            victim, *others = rng.sample(nodes, len(nodes))
            seconds = rng.choice([3, 6, 20])
            if rng.random() < 0.5:
                victim.pause()
                await call_for(seconds, others)
                victim.resume()
            else:
                with cluster.partition([victim], others):
                    await call_for(seconds, nodes)
        await call_for(20, nodes)


def outcomes(seed: int) -> list[str]:
    lines: list[str] = []
    logged: list[str] = []
    log = logging.getLogger("swimring.ownership")
    warnings = Warnings(logged)
    log.addHandler(warnings)
    try:
        run_simulation(run, random.Random(seed), lines, seed=seed)
    finally:
        log.removeHandler(warnings)
    return lines + sorted(logged)
