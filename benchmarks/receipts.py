"""What receipts cost a hot durable key: ``nox -s bench -- receipts``, half a minute.

One node and SQLite. The same increment is made 32 at a time under numbered ids, which leave no receipt, and under names
with an age, each of which leaves one. Late repetitions read theirs. The three kinds take turns in each round.
"""

from __future__ import annotations

import logging
import tempfile
from statistics import median
from time import process_time

import trio

from swimring import Node, Request, Service, open_node

CALLS, AT_ONCE, ROUNDS = 4_000, 32, 3

app = Service("counter")
counters = app.own_keys(int, durable=True)


@app.on("add", once=True, pure=True)
async def add(request: Request) -> int:
    own = counters.of(request)
    own.state += 1
    return own.state


async def microseconds(node: Node, key: str, *, prefix: str = "", age: float = 0) -> float:
    numbers = iter(range(CALLS))

    async def call() -> None:
        for number in numbers:
            await (node.repeated_as(f"{prefix} {number}", age=age) if prefix else node).call(add, key)

    began = process_time()
    async with trio.open_nursery() as nursery:
        for _ in range(AT_ONCE):
            nursery.start_soon(call)
    return (process_time() - began) / CALLS * 1e6


async def main() -> None:
    found: dict[str, list[float]] = {"has no receipt": [], "stores a receipt": [], "reads a receipt": []}
    with tempfile.TemporaryDirectory() as folder:
        async with open_node(app, listen="127.0.0.1:0", expect=1, storage=f"{folder}/counter.sqlite") as node:
            await microseconds(node, "named", prefix="fill")  # from here on, each answer pushes one out of the row
            for earlier, name in zip(["fill", *map(str, range(ROUNDS))], map(str, range(ROUNDS)), strict=False):
                found["has no receipt"].append(await microseconds(node, "numbered"))
                found["stores a receipt"].append(await microseconds(node, "named", prefix=name))
                found["reads a receipt"].append(await microseconds(node, "named", prefix=earlier, age=600))
            assert await node.call(add, "named") == (ROUNDS + 1) * CALLS + 1
    print("| a call that | µs of processor time | ratio |\n|---|---:|---:|")  # noqa: T201
    for name, times in found.items():
        print(f"| {name} | {median(times):.0f} | {median(times) / median(found['has no receipt']):.2f} |")  # noqa: T201


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    trio.run(main)
