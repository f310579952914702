"""Count the bytecodes of calls, ticks and long polls beside release 0.14: ``python -m benchmarks.writer_bytecodes``.

Each count is that of the cheapest of 30 rounds on a simulated node, without the simulation's own code.
"""

# ruff: noqa: T201 - a program that prints
from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import trio

from benchmarks.call_bytecodes import count_each, fewest_bytecodes, make_counter
from swimring import Request, Service
from swimring.service.keys import state_form
from swimring.testing import open_sim_cluster, run_simulation

RELEASE = "de5912fa"


@dataclass
class Game:
    ticks: int = 0


async def count_calls(durable: bool) -> dict[str, int]:
    counter, handlers = make_counter(durable=durable)

    @counter.on("drop")
    async def drop(request: Request) -> None:
        await request.own.delete()

    kind = "durable" if durable else "in memory"
    async with open_sim_cluster(rules=()) as cluster:
        [only] = await cluster.start(1, counter, profile="wan")
        counts = await count_each(only.node, kind, handlers)
        await only.node.call(drop, "k")
        return counts | await count_each(only.node, f"{kind}, once deleted:", handlers)


async def count_room() -> dict[str, int]:
    app = Service("games")
    games = app.own_keys(Game, durable=True)
    counts = {}

    async def tick(own, *, saves: bool) -> None:
        async with own.turn(save=False):
            own.state.ticks += 1
            if saves:
                await own.checkpoint()

    @games.resource
    @asynccontextmanager
    async def rooms(request: Request):
        async with trio.open_nursery() as nursery:
            yield SimpleNamespace(game=request.own.state, nursery=nursery)

    @app.on("tick", shared=True)
    async def count_ticks(request: Request) -> None:
        async def count(own) -> None:
            counts["tick"] = await fewest_bytecodes(partial(tick, own, saves=False))
            counts["tick with a checkpoint"] = await fewest_bytecodes(partial(tick, own, saves=True))
            done.set()

        done = trio.Event()
        rooms.of(request).nursery.start_soon(count, opened[0])
        await done.wait()

    @app.on("poll", idempotent=True)
    async def poll(request: Request, reads_room: bool) -> None:
        opened.append(request.own)
        if reads_room:
            rooms.of(request)
        await anext(request.own.changes())
        if reads_room:
            async with request.own.turn():
                rooms.of(request)

    opened = []
    async with open_sim_cluster(rules=()) as cluster:
        [only] = await cluster.start(1, app, profile="wan")
        for title, reads_room in ("long poll", False), ("long poll that takes its room, also in a block", True):
            counts[title] = await fewest_bytecodes(partial(only.node.call, poll, "k", reads_room))
        await only.node.call(count_ticks, "k")
    return counts


def counts_of(source: Path, root: Path) -> dict[str, int]:
    """Return the counts with the package ``swimring`` that is in the folder ``source``."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(source), str(root)])}
    done = subprocess.run([sys.executable, "-P", __file__, "--count"], env=environment, capture_output=True, check=True)
    return json.loads(done.stdout)


def main() -> None:
    from benchmarks.rpc.installation import ROOT, extract_release

    with tempfile.TemporaryDirectory() as folder:
        if problem := extract_release(release := Path(folder, "release"), RELEASE):
            sys.exit(problem)
        before, today = counts_of(release, ROOT), counts_of(ROOT, ROOT)
    for name, found in today.items():
        print(f"{name}: {before[name]} with 0.14, {found} today, {found / before[name] - 1:+.2%}")


if __name__ == "__main__":
    if "--count" in sys.argv:
        state_form._round_trips = []  # a node in production loads no sample of its saves again
        in_memory, durable = (run_simulation(count_calls, durable, seed=1) for durable in (False, True))
        print(json.dumps(in_memory | durable | run_simulation(count_room, seed=1)))
    else:
        main()
