"""Processor time of a call for a set, by the number of its members: two nodes in one process keep each set twice."""

# ruff: noqa: T201 - a program prints, and this one measures
from __future__ import annotations

import time
from typing import TYPE_CHECKING

import trio

from swimring import open_node
from swimring.recipes import Sets, SortedSets

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

SIZES, CALLS = (10, 1_000, 10_000), 200

tags = Sets("tags", str, replicas=1)
scores = SortedSets("scores", str, replicas=1)


async def milliseconds(call: Callable[[int], Awaitable[object]]) -> float:
    began = time.process_time()
    for number in range(CALLS):
        await call(number)
    return (time.process_time() - began) / CALLS * 1_000


async def main() -> None:
    alone = {"cluster": "bench", "listen": "127.0.0.1:0"}
    async with open_node(tags, scores, name="a", join=["127.0.0.1:1"], **alone) as node:
        async with open_node(tags, scores, name="b", join=[str(node.me.address)], **alone):
            await node.wait_ring("tags", nodes=2)
            print("members  contains       add     score  increment      top   (ms)")
            for size in SIZES:
                name, members = f"s{size}", [f"member{number:06}" for number in range(size)]
                await tags.add(node, name, *members)
                await scores.add(node, name, dict.fromkeys(members, 1.0))
                figures = [
                    await milliseconds(lambda _, name=name: tags.contains(node, name, "member000003")),
                    await milliseconds(lambda number, name=name: tags.add(node, name, f"new{number}")),
                    await milliseconds(lambda _, name=name: scores.score(node, name, "member000003")),
                    await milliseconds(lambda _, name=name: scores.increment(node, name, "member000003")),
                    await milliseconds(lambda _, name=name: scores.top(node, name, 10)),
                ]
                print(f"{size:7,}  {'  '.join(f'{figure:8.2f}' for figure in figures)}")


if __name__ == "__main__":
    trio.run(main)
