"""Calls of every kind that overlap, give up and follow their keys, while keys load, idle, expire and move."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from typing import Any

import trio

from swimring import CallError, Request, Service
from swimring.testing import run_simulation
from tests.tools.differential import open_cluster_without_jitter

KEYS = [f"k{number}" for number in range(8)]
CLUSTER_READY_WITHIN = 10
"""Seconds for a start or a restart, whose length depends on gossip."""


def draw_service(rng: random.Random, lines: list[str]) -> Service:
    """Return a service with drawn options, whose handlers note in ``lines`` where and when they begin."""
    app = Service("keys")

    async def load(key: str) -> int:
        lines.append(f"{trio.current_time():.3f} load {key}")
        await trio.sleep(0.4)
        return 100

    options: dict[str, Any] = {"idle": rng.choice([0.5, 60]), "one_at_a_time": rng.random() < 0.7}
    options |= rng.choice([{"durable": True}, {"replicas": 0}, {"replicas": 1}])
    options |= rng.choice([{}, {"initial": load}]) | rng.choice([{}, {"budget": 1}])
    options |= rng.choice([{}, {"forget_after": 2}])
    app.own_keys(int, **{"replicas": 0} | options)

    async def add(request: Request, takes: float) -> int:
        lines.append(f"{trio.current_time():.3f} {request.node.name} adds to {request.key}")
        await trio.sleep(takes)
        async with request.own.turn():
            request.own.state += 1
            return request.own.state

    app.on("add", once=False)(add)
    app.on("add once", once=True, cancellable=True)(add)

    @app.on("read", shared=True)
    async def read(request: Request, takes: float) -> int:
        await trio.sleep(takes)
        return request.own.state

    @app.on("delete")
    async def delete(request: Request, takes: float) -> None:
        await request.own.delete()
        await trio.sleep(takes)

    @app.on("follow", idempotent=True)
    async def follow(request: Request) -> AsyncIterator[int | None]:
        async for state in request.own.changes():
            yield state

    return app


async def scenario(seed: int) -> list[str]:
    """Return the beginning of each write, and the time and the outcome of each call."""
    rng = random.Random(seed)
    lines: list[str] = []
    app = draw_service(rng, lines)
    [follow] = [endpoint for endpoint in app.endpoints if endpoint.cmd == "follow"]

    async def call(number: int, command: str, key: str, takes: float, patience: float) -> None:
        outcome: object = "gave up"
        try:
            with trio.move_on_after(patience):
                if command == "follow":
                    async with caller.node.open(follow, key) as states:
                        async for state in states:
                            outcome = state
                else:
                    outcome = await caller.node.request({"ns": "keys", "cmd": command, "key": key, "takes": takes})
        except CallError as error:
            outcome = type(error).__name__
        lines.append(f"{trio.current_time():.3f} call {number}, {command} {key}: {outcome}")

    async with open_cluster_without_jitter() as cluster:
        caller, other = await cluster.start(2, app, state_memory=rng.choice([12_000, 2**24]))
        await cluster.settled()
        await trio.sleep_until(CLUSTER_READY_WITHIN)
        async with trio.open_nursery() as nursery:
            for number in range(80):
                command = rng.choice(["add", "add", "add once", "read", "delete", "follow"])
                takes = rng.choice([0, 0, 0.2, 1.5])
                nursery.start_soon(call, number, command, rng.choice(KEYS), takes, rng.choice([0.3, 8, 8]))
                await trio.sleep(rng.choice([0.001, 0.05, 0.6]))
                if number == 40:
                    ready_at = trio.current_time() + CLUSTER_READY_WITHIN
                    await other.drain()
                    await other.restart()
                    await trio.sleep_until(ready_at)
    return lines


def outcomes(seed: int) -> list[str]:
    """Return the lines of one drawn program."""
    return run_simulation(scenario, seed, seed=seed)
