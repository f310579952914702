"""The processor time of one write to a state of 10,000 objects, and of the shared read after it, beside release 0.3.

``nox -s bench -- large_state`` takes a minute. One node keeps the state in SQLite. Both versions take turns, each in a
process of its own.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import pydantic
import trio

from swimring import Request, Service, open_node

ROOT = Path(__file__).parents[1]
RELEASE = "9f41d487"
SEATS = 10_000
WRITES = 5


@dataclass
class Seat:
    row: int
    price: int
    holder: str | None = None


@dataclass
class Hall:
    seats: dict[str, Seat] = field(default_factory=dict)


class SeatModel(pydantic.BaseModel):
    row: int
    price: int
    holder: str | None = None


class HallModel(pydantic.BaseModel):
    seats: dict[str, SeatModel] = {}


class CheckedSeat(SeatModel):
    price: int = pydantic.Field(ge=0)


class HallOfChecked(pydantic.BaseModel):
    seats: dict[str, CheckedSeat] = {}


class CheckedHall(HallOfChecked):
    name: str = pydantic.Field("hall", min_length=1)


SHAPES = {
    "dataclasses": (Hall, Seat),
    "models": (HallModel, SeatModel),
    "models with a constraint": (HallOfChecked, CheckedSeat),
    "the same, in a model with a constraint": (CheckedHall, CheckedSeat),
}


async def measure(hall: Any, seat: Any) -> tuple[float, float]:
    """Return the median milliseconds of a write, and of the first shared read after it."""
    app = Service("halls")
    halls = app.own_keys(hall, durable=True)

    @app.on("open", once=True)
    async def open_hall(request: Request) -> None:
        halls.of(request).state.seats = {f"s{number}": seat(row=number // 100, price=50) for number in range(SEATS)}

    @app.on("hold", once=True)
    async def hold(request: Request, name: str) -> None:
        halls.of(request).state.seats[name].holder = "ada"

    @app.on("holder", idempotent=True, shared=True)
    async def holder(request: Request, name: str) -> str | None:
        return halls.of(request).view.seats[name].holder

    writes, reads = [], []
    with tempfile.TemporaryDirectory() as folder:
        async with open_node(app, storage=f"{folder}/halls.sqlite", listen="127.0.0.1:0") as node:
            await node.call(open_hall, "k")
            for number in range(WRITES):
                began = time.process_time()
                await node.call(hold, "k", f"s{number}")
                written = time.process_time()
                assert await node.call(holder, "k", f"s{number}") == "ada"
                writes.append(written - began)
                reads.append(time.process_time() - written)
    return median(writes) * 1e3, median(reads) * 1e3


def measure_in(source: Path) -> dict[str, list[float]]:
    """Return the figures of all shapes, with the package in ``source``."""
    command = [sys.executable, "-P", __file__, "--measure"]
    return json.loads(subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(source)}))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_state", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="how many (%(default)s)")
    parser.add_argument("--measure", action="store_true", help="print the figures of this process as JSON")
    asked = parser.parse_args()
    if asked.measure:
        logging.disable(logging.WARNING)  # such a state blocks the event loop
        print(json.dumps({name: trio.run(measure, *shape) for name, shape in SHAPES.items()}))
        return
    with tempfile.TemporaryDirectory() as released:
        archive = subprocess.check_output(["git", "archive", RELEASE, "swimring"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", released], input=archive, check=True)
        rounds = [(measure_in(Path(released)), measure_in(ROOT)) for _ in range(asked.rounds)]
    print("| ms, and the ratio to 0.3 | write | shared read after it |\n|---|---:|---:|")
    for name in SHAPES:
        medians = [[median(one[side][name][what] for one in rounds) for side in (0, 1)] for what in (0, 1)]
        print(f"| {name} |", " | ".join(f"{now:.0f} ({now / before:.2f})" for before, now in medians), "|")


if __name__ == "__main__":
    main()
